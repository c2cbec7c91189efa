"""Gives the errors of s3fs, gcsfs and adlfs common classes, which say whether a retry can help."""

import errno
from collections.abc import Iterator
from http import HTTPStatus

# The libraries are optional, so their classes are known by name. These are botocore's, google-auth's
# and Azure's for a failure to get any credentials.
_NO_CREDENTIALS = (
    *("NoCredentialsError", "CredentialRetrievalError"),
    *("DefaultCredentialsError", "RefreshError"),
    *("ClientAuthenticationError", "CredentialUnavailableError"),
)
# botocore raises these for half a pair of keys, and for a name that no bucket can have.
_WRONG_SETUP = ("PartialCredentialsError", "ParamValidationError")
_CAUSES_MAX = 8


class WrongSetup(Exception):
    """No client can work with this URL and these settings, or its library is missing."""


class NoCredentials(Exception):
    """The client has got no valid credentials. The service that hands them out may only be slow."""


class ClientFailed(Exception):
    """A client process has ended, or has met an error of a library's own class."""


def translated(error: Exception) -> Exception:
    """Return a built-in error or one of this file that means the same, or else the error itself."""
    for cause in _causes(error):
        # Azure's errors have the first attribute, and Google's the second.
        status = getattr(cause, "status_code", None) or getattr(cause, "code", None)
        # Azure's further lines repeat the response, with an id that differs for each request.
        text = str(cause).partition("\nRequestId:")[0]
        # gcsfs reports the status 403 only in its text, and looks for it there too.
        is_forbidden = type(cause) is OSError and text.startswith("Forbidden")
        if status == HTTPStatus.FORBIDDEN or is_forbidden:
            return PermissionError(text)
        if status == HTTPStatus.NOT_FOUND:
            return FileNotFoundError(text)
        if status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            return OSError(errno.EINVAL, text)
        if status == HTTPStatus.UNAUTHORIZED or type(cause).__name__ in _NO_CREDENTIALS:
            return NoCredentials(text)
        if type(cause).__name__ in _WRONG_SETUP:
            return WrongSetup(text)
    return error


def _causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error and those that it wraps. adlfs wraps a failed upload in a RuntimeError."""
    for _ in range(_CAUSES_MAX):
        yield error
        if error.__cause__ is None:
            return
        error = error.__cause__

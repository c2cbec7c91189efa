"""Reads and checks the job token, the secret that a job's processes share.

`job_token` in config.py decides where the token comes from: an argument, a file or a variable.
"""

import os
import stat
from pathlib import Path

from everstep.core.commands import shell_command
from everstep.errors import ConfigError
from everstep.settings import spelling

TOKEN_BYTES_MIN = 8
TOKEN_BYTES_MAX = 4096
# At most this much of a token file is read. That is twice the size of the longest token in UTF-32,
# which has four bytes for each character.
TOKEN_FILE_BYTES_MAX = 8 * TOKEN_BYTES_MAX


def check_token(name: str, token: bytes | None) -> None:
    """Raise ConfigError for a token of the wrong length. The message never shows the token."""
    if token is not None and not TOKEN_BYTES_MIN <= len(token) <= TOKEN_BYTES_MAX:
        raise ConfigError(
            f"{name} has {len(token)} bytes; a job token has {TOKEN_BYTES_MIN} to "
            f"{TOKEN_BYTES_MAX}. Make one with: (umask 077; head -c 32 /dev/urandom | base64 > "
            "token)"
        )


def read_token_file(path: Path) -> bytes:
    """Return the token in the file.

    Raises ConfigError if the file is unreadable, is accessible to other users, or holds a token of
    the wrong length.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(TOKEN_FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"token file {path} cannot be read: {error.strerror}") from error
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        remedy = shell_command("chmod", "600", path.absolute())
        raise ConfigError(f"token file {path} has mode {mode:04o}, so others can read it: {remedy}")
    token = token_in(content)
    check_token(f"token file {path}", token)
    return token


def token_in(content: bytes) -> bytes:
    """Return the token without the quotes, blanks or byte-order mark that tools put around it.

    A binary token is not decoded, and is only stripped of surrounding whitespace.
    """
    try:
        text = spelling.unquoted(spelling.decoded(content)).replace("\r\n", "\n")
    except UnicodeDecodeError:
        return content.strip()
    is_text = "".join(text.split()).isprintable()
    # Earlier releases count the quotes as part of the token, so `"secret"` is a valid token of 8
    # bytes there. Without its quotes it would be too short. So such a token keeps them.
    is_too_short = 0 < len(text.encode()) < TOKEN_BYTES_MIN
    needs_its_quotes = is_too_short and content.startswith((b'"', b"'"))
    if is_text and not needs_its_quotes:
        return text.encode()
    return content.strip()

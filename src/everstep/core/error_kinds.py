"""Classifies exceptions, both for restarts and for data that cannot be read.

This file has a short list of errors that are permanent: a second try would meet them again.
Everything else counts as transient (TRANSIENT), so the list needs no network or storage errors.

An exception proves no more than the least conclusive of its causes. fsspec, for example, reports a
server's 503 as a FileNotFoundError, and only that error's cause tells the difference.

Some exceptions are known only as a traceback's text. A DataLoader passes on those of its workers
in that way, and so do the error files of torch's `@record`. They are classified by parsing that
text.
"""

import enum
import re
from collections.abc import Iterator
from typing import Any, NamedTuple


class ErrorKind(enum.IntEnum):
    """What an exception says about its cause. The kinds are ordered by how much they prove."""

    # The error may be transient, so another try may succeed. Unknown errors get this kind.
    TRANSIENT = 0
    # A decoder's input has ended early. The file may be truncated, but a download that fails or
    # breaks off looks the same, for example if it is read through a pipe.
    TRUNCATED = 1
    # A file is missing, or a decoder has refused it. That is permanent only for data, and only
    # while other data can be read. A file system that is not mounted raises the same.
    BAD_DATA = 2
    # A value, a key or an index is wrong. An empty mount also leads to that, so it counts as a
    # programming error only in a script that has been able to train.
    WRONG_VALUE = 3
    OUT_OF_GPU_MEMORY = 4
    PROGRAMMING = 5
    # This is a programming error that shows when the script starts, such as a missing module.
    CANNOT_START = 6


class _Cause(NamedTuple):
    """One exception of a chain."""

    # The names of its class and of the base classes, as a traceback prints them.
    classes: tuple[str, ...]
    message: str
    # The kind, if the exception's attributes say more than its text.
    kind: ErrorKind | None = None


class _Sign(NamedTuple):
    """An exception has this kind if one of its classes, and its message, have these patterns."""

    kind: ErrorKind
    classes: str
    message: str = ""


_ANY = ".*"
_DECODERS = (
    r"Unicode\w*Error|(zlib|struct)\.error|(binascii|_csv)\.Error|tarfile\.\w+|.*\."
    r"(\w*Decod\w+Error|Bad\w+File|LZMAError|UnpicklingError|UnidentifiedImageError|ArrowInvalid)"
)
# Decoders report a premature end with the same class as corrupt content, so only the text tells.
# Pillow is not listed, since an image is usually one record of a file that has been read correctly.
_ENDS_EARLY = "|".join(
    (
        # These are from tarfile and WebDataset. A truncated PAX header is "invalid".
        r"empty (file|header)|(truncated|invalid) header|unexpected end of data",
        r"is not a tar archive, but a .*empty|No samples found in dataset",
        # These are from zlib, bz2, lzma and pyarrow's codecs.
        r"incomplete or truncated stream|before the end-of-stream marker|Truncated compressed",
        # These are from pickle, msgspec, msgpack, struct and NumPy.
        r"data was truncated|incomplete input|requires a buffer of|EOF: reading|read all data for",
        # Zip files, torch's files and Parquet have their index at the end.
        r"File is not a zip file|failed finding central directory|not a ZIP archive|negative seek",
        r"Parquet file size is|magic bytes not found in footer",
        # torch 2.16 takes an empty file for its legacy format.
        r"checkpoint that is not in the zipfile format",
        # These are from pyarrow's other formats, and pandas.
        r"Expected to (be able to )?read \d+|was null or length 0|File is too small",
        r"Not an Arrow file|Empty (CSV|JSON) |No columns to parse|EOF inside string",
        r"only \d+ bytes available",
    )
)
# This is what remains of a JSON value that is cut off, such as `tru` or `"abc`.
_PARTIAL_JSON = re.compile(r'"([^"\\]|\\.)*\\?|[-.]|[eE][-+]?|t(ru?)?|f(a(ls?)?)?|n(ul?)?|u\w{,4}|')
# Pillow, pyarrow and torchvision report a broken file with a general class.
_UNDECODABLE = (
    r"is truncated|broken data stream|[Cc]orrupt\w* \w|Couldn't deserialize"
    r"|([Cc]annot|[Cc]ould not|[Ff]ailed to) decode "
)
_MISMATCHED_TENSORS = (
    r"shapes cannot be multiplied|must match the size of tensor|is invalid for input of size"
    r"|must have the same dtype|to be on the same device|channels, but got"
)
# The first sign that fits decides.
_SIGNS = (
    _Sign(ErrorKind.BAD_DATA, r"FileNotFoundError|.*\.NoSuchKey"),
    _Sign(ErrorKind.BAD_DATA, _ANY, r"(?is)\A\D*\b404\b.*not found"),
    _Sign(ErrorKind.TRANSIENT, _ANY, r"\[[Ee]rrno -?\d+\]|\(os error \d+\)"),
    _Sign(ErrorKind.TRUNCATED, "EOFError"),
    _Sign(ErrorKind.TRUNCATED, _ANY, _ENDS_EARLY),
    # The text of a JSON error does not say whether its position is the end of the input.
    _Sign(ErrorKind.TRUNCATED, r".*\.JSONDecodeError", r"Unterminated|Expecting.*\(char [1-9]"),
    _Sign(ErrorKind.TRUNCATED, r".*\.ArrowInvalid", r"JSON (parse|document)|CSV parse.*Expected"),
    _Sign(ErrorKind.TRUNCATED, "ValueError", r"Expected object or value|when decoding "),
    _Sign(ErrorKind.BAD_DATA, _DECODERS),
    _Sign(ErrorKind.BAD_DATA, "OSError|RuntimeError", _UNDECODABLE),
    # Some errors of the network are a ValueError too.
    _Sign(ErrorKind.TRANSIENT, "OSError"),
    _Sign(ErrorKind.OUT_OF_GPU_MEMORY, r".*\.OutOfMemoryError"),
    _Sign(ErrorKind.OUT_OF_GPU_MEMORY, _ANY, r"\A(CUDA|HIP|XPU)( error:)? out of memory"),
    _Sign(ErrorKind.CANNOT_START, r"(Syntax|Indentation|Tab|Import|ModuleNotFound)Error"),
    # A variable is unset if a loop has got no batch, so that subclass of NameError comes first.
    _Sign(ErrorKind.PROGRAMMING, "UnboundLocalError"),
    _Sign(ErrorKind.CANNOT_START, "NameError"),
    _Sign(ErrorKind.CANNOT_START, r"SystemExit|runpy\._Error", "No module named"),
    # A None often stands for something that could not be read.
    _Sign(ErrorKind.WRONG_VALUE, "AttributeError|TypeError", "NoneType"),
    _Sign(ErrorKind.PROGRAMMING, "AttributeError|TypeError|NotImplementedError"),
    _Sign(ErrorKind.PROGRAMMING, "RuntimeError", _MISMATCHED_TENSORS),
    # The module json raises its error while it handles a StopIteration.
    _Sign(ErrorKind.WRONG_VALUE, r"(Value|Key|Index|Assertion|ZeroDivision)Error|StopIteration"),
)
# Only this class itself counts. Its subclass StorageFailed means a storage outage.
_CONFIG_ERROR = "everstep.errors.ConfigError"

# Gloo, NCCL and the store report these failures with general classes, so only the text tells.
_CAUSED_BY_PEER = re.compile(
    r"gloo/transport/.*(Timed out waiting|Connection (closed|reset) by peer|Broken pipe)"
    r"|Application timeout caused pair closure|failed to pass monitoredBarrier|collective mismatch"
    r"|Watchdog caught collective operation timeout|ncclRemoteError"
    r"|Dist(Store|Backend)Error: .*(wait timeout after|waiting for clients|Socket Timeout)"
)

# These errors of communication do not show which side has caused them.
_COMMUNICATION = re.compile(
    r"gloo/transport/|Dist(Backend|Network|Store)Error|NCCL (error|communicator)|errors\.PeerLost"
)
# A DataLoader and `mp.spawn` report the death of a child with these words.
_CHILD_DIED = re.compile(
    r"DataLoader worker \(.*\) (is killed by signal|exited unexpectedly)|terminated with signal SIG"
)
# CUDA reports a broken GPU or driver with these.
_HARDWARE_FAULT = re.compile(
    r"uncorrectable (ECC|NVLink) error|busy or unavailable|unspecified launch failure"
    r"|CUDA error: (unknown error|hardware stack error|system not yet initialized)"
    r"|over nvlink or a hardware error|GPU has fallen off the bus|GPU is lost"
)
# A kernel fails asynchronously, so whichever call comes next reports it, with one of these.
_FAILED_KERNEL = re.compile(r"CUDA error: |cuDNN error: |Triton Error \[CUDA\]")

# A service or a file system does not answer. The patterns are for a class's name and a message.
_OUTAGE_CLASS = re.compile(r"Connect|Timeout|HTTP|URLError|SSL|gaierror|Unavailable|StorageFailed")
# These are EIO, ENOSPC, ESTALE, and the errors of the network.
_OUTAGE_MESSAGE = re.compile(r"\[Errno (5|28|116|10[0-47]|11[0-3])\]")

# torch puts these words before the traceback of a worker's exception.
_FROM_LOADERS_WORKER = re.compile(r"Caught \w+ in .*\nOriginal ")
_BETWEEN_CAUSES = re.compile(
    r"\n\n(?:The above exception was the direct cause|During handling of the above exception).*\n"
)
_FRAME = re.compile(r'^ +File ".+", line \d+.*\n', re.MULTILINE)
_PRINTED_EXCEPTION = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: (?s:(.*))|$)", re.MULTILINE)


def classify_error(error: BaseException | str) -> ErrorKind:
    """Return the kind of an exception, which may be given as the text of its traceback."""
    causes = _causes_in_text(error) if isinstance(error, str) else _causes_of(error)
    return min(map(_kind_of, causes))


def is_caused_by_peer(text: str) -> bool:
    """Return whether this traceback or output shows that another rank was late, or has gone."""
    return _CAUSED_BY_PEER.search(text) is not None


def is_communication_error(traceback: str) -> bool:
    """Return whether a collective or a connection between ranks has failed, for any reason."""
    return is_caused_by_peer(traceback) or _COMMUNICATION.search(traceback) is not None


def has_child_died(traceback: str) -> bool:
    """Return whether the exception only reports that a child process was killed or has crashed."""
    return _CHILD_DIED.search(traceback) is not None


def is_from_loaders_worker(message: str) -> bool:
    """Return whether a DataLoader passes on an exception that one of its workers has raised."""
    return _FROM_LOADERS_WORKER.search(message) is not None


def is_hardware_fault(traceback: str) -> bool:
    return _HARDWARE_FAULT.search(traceback) is not None


def has_kernel_failed(traceback: str) -> bool:
    """Return whether the exception is from a GPU. Its class and its line then say nothing."""
    return _FAILED_KERNEL.search(traceback) is not None


def is_outage(traceback: str) -> bool:
    """Return whether the exception, or one of its causes, shows a service or a storage is down."""
    return any(
        _OUTAGE_CLASS.search(cause.classes[0]) or _OUTAGE_MESSAGE.search(cause.message)
        for cause in _causes_in_text(traceback)
    )


def chain_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the exception and those that have led to it, even if `from None` hides them."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _kind_of(cause: _Cause) -> ErrorKind:
    if cause.kind is not None:
        return cause.kind
    if cause.classes[0] == _CONFIG_ERROR:
        return ErrorKind.CANNOT_START
    for sign in _SIGNS:
        has_class = any(re.fullmatch(sign.classes, name) for name in cause.classes)
        if has_class and re.search(sign.message, cause.message):
            return sign.kind
    return ErrorKind.TRANSIENT


def _causes_of(error: BaseException) -> Iterator[_Cause]:
    for each in chain_of(error):
        classes = tuple(map(_printed_name, type(each).__mro__))
        message = _message_of(each)
        if not _FROM_LOADERS_WORKER.match(message):
            yield _Cause(classes, message, _kind_of_json_error(each))
            continue
        # torch raises the worker's class again if it can, and that knows its base classes.
        for cause in _causes_in_text(message):
            yield cause._replace(classes=classes) if cause.classes[0] == classes[0] else cause


def _kind_of_json_error(error: Any) -> ErrorKind | None:
    """Tell truncated JSON from corrupt JSON by the error's position. Other errors get None."""
    if _printed_name(type(error)) != "json.decoder.JSONDecodeError":
        return None
    # A single line with its newline, as in JSON Lines, has been read completely.
    is_complete_line = error.doc.endswith("\n") and error.doc.count("\n") == 1
    is_at_end = _PARTIAL_JSON.fullmatch(error.doc, error.pos) is not None
    return ErrorKind.TRUNCATED if is_at_end and not is_complete_line else ErrorKind.BAD_DATA


def _causes_in_text(traceback: str) -> Iterator[_Cause]:
    """Yield the exception that follows the last frame of each part of the traceback."""
    of_worker = _FROM_LOADERS_WORKER.split(traceback)[-1]
    for part in _BETWEEN_CAUSES.split(of_worker):
        printed = _PRINTED_EXCEPTION.search(_FRAME.split(part)[-1])
        yield _Cause((printed[1],), printed[2] or "") if printed else _Cause(("",), "")


def _printed_name(kind: type) -> str:
    is_bare = kind.__module__ in ("builtins", "__main__")
    return kind.__qualname__ if is_bare else f"{kind.__module__}.{kind.__qualname__}"


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        # The class may be the script's own, and its `__str__` may raise anything.
        return ""

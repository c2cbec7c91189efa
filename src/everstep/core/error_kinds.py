"""Judges what an exception proves, both for restarts and for data that cannot be read.

The judge knows a short list of errors that are *certain*: a second try would meet them again.
Everything else may pass, so it needs to know no library for networks or storage.

An exception proves no more than the least certain of its causes. fsspec, for example, reports a
server's 503 as a FileNotFoundError, and only that error's cause tells the difference.

Some exceptions are known only as a traceback's text. A DataLoader passes on those of its workers
in that way, and so do the error files of torch's `@record`. This file alone reads such text.
"""

import enum
import re
from collections.abc import Iterator
from typing import NamedTuple


class ErrorKind(enum.IntEnum):
    """What an exception says about its cause. The kinds are ordered by how much they prove."""

    MAY_PASS = 0
    # A file is missing, or a decoder has refused it. That is certain only of data, and only while
    # other data can be read. A file system that is not mounted raises the same.
    BAD_DATA = 1
    # A value, a key or an index is wrong. An empty mount also leads to that, so it counts as a
    # programming error only in a script that has been able to train.
    WRONG_VALUE = 2
    OUT_OF_GPU_MEMORY = 3
    PROGRAMMING = 4
    # This is a programming error that shows when the script starts, such as a missing module.
    CANNOT_START = 5


class _Cause(NamedTuple):
    """One exception of a chain."""

    # The names of its class and of the base classes, as a traceback prints them.
    classes: tuple[str, ...]
    message: str


class _Sign(NamedTuple):
    """An exception has this kind if one of its classes, and its message, have these patterns."""

    kind: ErrorKind
    classes: str
    message: str = ""


_ANY = ".*"
_DECODERS = (
    r"EOFError|Unicode\w*Error|(zlib|struct)\.error|(binascii|_csv)\.Error|tarfile\.\w+|.*\."
    r"(\w*Decod\w+Error|Bad\w+File|LZMAError|UnpicklingError|UnidentifiedImageError|ArrowInvalid)"
)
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
    _Sign(ErrorKind.BAD_DATA, _DECODERS),
    _Sign(ErrorKind.MAY_PASS, _ANY, r"\[Errno -?\d+\]"),
    _Sign(ErrorKind.BAD_DATA, "OSError|RuntimeError", _UNDECODABLE),
    # Some errors of the network are a ValueError too.
    _Sign(ErrorKind.MAY_PASS, "OSError"),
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
# Only this class itself counts. Its subclass StorageFailed speaks of an outage.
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
# A DataLoader and `mp.spawn` report the death of a child with these words, and CUDA a broken GPU.
_CRASH = re.compile(
    r"DataLoader worker \(.*\) (is killed by signal|exited unexpectedly)|terminated with signal SIG"
    r"|uncorrectable (ECC|NVLink) error|busy or unavailable"
)

# torch puts these words before the traceback of a worker's exception.
_FROM_LOADERS_WORKER = re.compile(r"Caught \w+ in .*\nOriginal ")
_BETWEEN_CAUSES = re.compile(
    r"\n\n(?:The above exception was the direct cause|During handling of the above exception).*\n"
)
_FRAME = re.compile(r'^ +File ".+", line \d+.*\n', re.MULTILINE)
_PRINTED_EXCEPTION = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: (?s:(.*))|$)", re.MULTILINE)


def judge_error(error: BaseException | str) -> ErrorKind:
    """Return the kind of an exception, which may be given as the text of its traceback."""
    causes = _causes_in_text(error) if isinstance(error, str) else _causes_of(error)
    return min(map(_kind_of, causes))


def is_caused_by_peer(text: str) -> bool:
    """Return whether this traceback or output shows that another rank was late, or has gone."""
    return _CAUSED_BY_PEER.search(text) is not None


def is_communication_error(traceback: str) -> bool:
    """Return whether a collective or a connection between ranks has failed, for any reason."""
    return is_caused_by_peer(traceback) or _COMMUNICATION.search(traceback) is not None


def is_crash(traceback: str) -> bool:
    """Return whether the exception only reports a killed child process, or a hardware fault."""
    return _CRASH.search(traceback) is not None


def chain_of(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the exception and those that have led to it, even if `from None` hides them."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _kind_of(cause: _Cause) -> ErrorKind:
    if cause.classes[0] == _CONFIG_ERROR:
        return ErrorKind.CANNOT_START
    for sign in _SIGNS:
        has_class = any(re.fullmatch(sign.classes, name) for name in cause.classes)
        if has_class and re.search(sign.message, cause.message):
            return sign.kind
    return ErrorKind.MAY_PASS


def _causes_of(error: BaseException) -> Iterator[_Cause]:
    for each in chain_of(error):
        classes = tuple(map(_printed_name, type(each).__mro__))
        message = _message_of(each)
        if not _FROM_LOADERS_WORKER.match(message):
            yield _Cause(classes, message)
            continue
        # torch raises the worker's class again if it can, and that knows its base classes.
        for cause in _causes_in_text(message):
            yield cause._replace(classes=classes) if cause.classes[0] == classes[0] else cause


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

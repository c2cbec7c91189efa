"""Tells from a worker's exception whether the script is to blame, and whether a restart may help.

The exception comes from an error file, which torch's `@record` or any other program may have
written. So the exception is known only as text. Besides, a DataLoader passes on the exceptions of
its own processes only as text. The rules here search the name of the exception's type and its
message, and yield a `Blame`. The names of source files and their lines play no part.

In doubt, the rules let the group restart, since a needless restart costs less than an ended job.
"""

import builtins
import dataclasses
import re
from collections.abc import Sequence

from everstep.core.restarts.restart_events import Fault

# These types point to a mistake in the script, its settings or its installation. Their subclasses
# do not count: StorageFailed is a ConfigError, but a restart may cure it.
MISTAKE_TYPES = frozenset(
    {
        "SyntaxError",
        "IndentationError",
        "TabError",
        "ImportError",
        "ModuleNotFoundError",
        "NameError",
        "ConfigError",
    }
)
# `python -m` and lazy importers report a missing module with another type, but with these words.
MISSING_MODULE = re.compile(r"\bNo module named\b")
# MISSING_MODULE is searched only this close to the start and the end of the text, because the
# middle of a long message may mention an optional module in passing.
MISSING_MODULE_WITHIN_CHARS = 300

# A typo raises these. A bad sample may raise them too, so one failure proves nothing.
TYPO_TYPES = (MISTAKE_TYPES - {"ConfigError"}) | {
    "AttributeError",
    "TypeError",
    "UnboundLocalError",
}
# These are torch's words for a layer that does not fit its input.
TYPO_MESSAGE = re.compile(
    r"shapes cannot be multiplied|must match the size of tensor|is invalid for input of size"
    r"|Dimension out of range|must have the same dtype|to be on the same device"
    r"|channels, but got|to match target batch_size"
)
# A wrong path raises these, and so does a file system that is not mounted for the moment.
WRONG_PATH_TYPES = frozenset(
    {
        "FileNotFoundError",
        "FileExistsError",
        "IsADirectoryError",
        "NotADirectoryError",
        "PermissionError",
    }
)
WRONG_PATH_MESSAGE = re.compile(r"Parent directory .* does not exist")
# A storage, the memory or a GPU may be well again at a later start.
PASSING_TYPES = frozenset(
    {"OSError", "EOFError", "MemoryError", "OutOfMemoryError", "AcceleratorError", "EverstepError"}
)
PASSING_MESSAGE = re.compile(
    r"CUDA|CUBLAS|CUDNN|cuDNN|NCCL|memory|Errno|DataLoader worker"
    # torch.save() and torch.load() report the storage's errors as a RuntimeError.
    r"|PytorchStream|inline_container|cannot be opened"
)

# This matches the names of types that point to a peer, the lighthouse or the network. It is a
# pattern because every library has its own, such as ReadTimeout or EndpointConnectionError.
EXTERNAL_TYPE = re.compile(
    r"Connect|Network|Timed?Out|Unreachable|HTTP|Peer|Lighthouse|Rendezvous"
    r"|(Name|Host|Address|DNS|Endpoint)Resol|Resolver|gaierror"
    r"|BrokenPipe|URLError|SSL\w*Error|IncompleteRead"
    r"|Dist\w*Error|GroupFailed|RecoveryFailed|StepInterrupted|OperationsDiffer|Node\w"
    # Hang means that the lighthouse has ended a stuck process. The cause may be a slow server.
    r"|^Hang$",
    re.IGNORECASE,
)
# Gloo, NCCL and many clients raise a plain RuntimeError or OSError, so only the message can tell.
EXTERNAL_MESSAGE = re.compile(
    r"connect|network|timed? ?out|unreachable|http|peer|lighthouse|rendezvous"
    r"|broken pipe|no route to host|name or service not known|\bdns\b|resolv"
    # The word "resolution" alone may be about an image.
    r"|(name|host|address|endpoint|service)\W*resolution|resolution\W*(fail|error)"
    # A message may quote another exception, or name the node that has failed.
    r"|gaierror|Dist\w*Error|GroupFailed|RecoveryFailed|StepInterrupted|OperationsDiffer|Node\w+:",
    re.IGNORECASE,
)
# Python prints an exception as "TYPE: message", or as "TYPE" if it has no message.
PRINTED_TYPE = re.compile(r"(?P<name>[\w.<>]+)(:|$)")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Blame:
    """What an exception says about the reason of a failure.

    Several fields may be true, as for a ConfigError about the address of the lighthouse.
    """

    # The script, its settings or its installation are wrong, so no restart helps.
    is_mistake: bool
    # A peer, the lighthouse or the network seems to have caused the exception.
    is_external: bool
    fault: Fault


def blame_for(printed: str, related_types: Sequence[str]) -> Blame:
    """Judge an exception that Python has printed as `printed`, such as "ValueError: bad record".

    `printed` may lack the type: for `sys.exit("no data")` it is just "no data".

    `related_types` names the classes of the exception and of its causes, with their base classes.
    It is empty unless monitor/error_file.py has written the error file.
    """
    found = PRINTED_TYPE.match(printed)
    type_name = found["name"] if found else ""
    message = printed[found.end() :] if found else printed

    edges = (printed[:MISSING_MODULE_WITHIN_CHARS], printed[-MISSING_MODULE_WITHIN_CHARS:])
    lacks_module = any(MISSING_MODULE.search(edge) for edge in edges)
    has_external_type = any(EXTERNAL_TYPE.search(name) for name in (type_name, *related_types))
    is_external = has_external_type or EXTERNAL_MESSAGE.search(message) is not None
    return Blame(
        is_mistake=type_name in MISTAKE_TYPES or lacks_module,
        is_external=is_external,
        fault=_fault(type_name, message, related_types, is_external=is_external),
    )


def _fault(
    type_name: str, message: str, related_types: Sequence[str], *, is_external: bool
) -> Fault:
    if type_name in WRONG_PATH_TYPES or WRONG_PATH_MESSAGE.search(message):
        return Fault.SUSPECT
    if type_name in TYPO_TYPES or TYPO_MESSAGE.search(message):
        # Its message may name anything, such as the attribute `max_memory`. Only its causes count.
        if not PASSING_TYPES.isdisjoint(related_types):
            return Fault.PASSING
        # A None often stands for something that could not be read.
        return Fault.SUSPECT if "NoneType" in message else Fault.TYPO
    has_passing_type = not PASSING_TYPES.isdisjoint((type_name, *related_types))
    if is_external or has_passing_type or PASSING_MESSAGE.search(message):
        return Fault.PASSING
    return Fault.SUSPECT if hasattr(builtins, type_name) else Fault.UNKNOWN

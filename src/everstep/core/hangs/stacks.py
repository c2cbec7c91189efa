"""Reads stack traces: finds the user's own line, and tells whether a process waits for other ranks.

faulthandler lists a process's threads from the youngest to the oldest, each from its innermost frame outwards.
"""

import re
from collections.abc import Sequence

OURS = __file__.rpartition("/core/")[0]
_LIBRARY = re.compile(
    rf"<frozen|.*/(site-packages|dist-packages|lib/python3[^/]*)/|{re.escape(OURS)}/"
)
_FRAME = re.compile(r'^  File "(?P<file>[^"]*)", line (?P<line>\d+) in (?P<function>.*)$')
CHILDREN = "\nProcess "  # DataLoader workers, say: their stacks come after the rank's own
_THREAD = re.compile(r"^(Current thread|Thread) ", re.MULTILINE)
# Where a rank is that waits for others: in a collective, or in a backward pass that ends in one.
_WAITS_IN_FILES = (
    "torch/distributed/",
    "torch/nn/parallel/distributed.py",
    "everstep/collectives/",
    "everstep/monitor/client.py",
)
_WAITS_IN_FUNCTIONS = ("_engine_run_backward",)
_PASSED_ON = ("torch/_ops.py", "torch/utils/_contextlib.py")
_WRAPS = ("forward", "_run_ddp_forward")  # of DistributedDataParallel and its like


def own_line(places: Sequence[tuple[str, str]]) -> str:
    """The first of these places that is in no library, as "train.py:48"; "" if there is none. Innermost first."""
    return next(
        (f"{file.rpartition('/')[2]}:{line}" for file, line in places if not _LIBRARY.match(file)),
        "",
    )


def main_thread(stacks: str) -> list[tuple[str, str, str]]:
    """(file, line, function) of the rank's main thread, from the innermost frame outwards."""
    frames: list[tuple[str, str, str]] = []
    for line in stacks.partition(CHILDREN)[0].splitlines():
        if line.startswith(("Thread ", "Current thread ")):
            frames = []
        elif (found := _FRAME.match(line)) is not None:
            frames.append((found["file"], found["line"], found["function"]))
    return frames


def cut(stacks: str, chars_max: int) -> str:
    """Shorten the stacks to `chars_max`: keep the main thread from its innermost frame outwards."""
    if len(stacks) <= chars_max:
        return stacks
    of_rank = stacks.partition(CHILDREN)[0]
    begins = [found.start() for found in _THREAD.finditer(of_rank)]
    main = stacks[begins[-1] :] if begins else stacks
    return main[: chars_max - 4] + "\n..."


def waits_for_others(stacks: str) -> bool | None:
    """None if the stacks do not tell."""
    frames = main_thread(stacks)
    if not frames:
        return None
    for file, _, function in frames:
        if ("/lib/python3" in file and "site-packages" not in file) or file.endswith(_PASSED_ON):
            continue  # waits for whoever has called it
        if function in _WRAPS:
            return False  # what it wraps is a user's module, in C
        return any(part in file for part in _WAITS_IN_FILES) or function in _WAITS_IN_FUNCTIONS
    return False

"""Matches a restarted script's `manager.epochs()` or `manager.steps()` to one of the job's loops.

A script may have several such loops, and the state that it loads lists those that the job has
begun. Counting the script's loops is not enough. A script that has resumed by itself may skip a
loop that it finds finished, such as a warm-up. So loops are known by their `stop` and their `name`.
Their `start` depends on the script's checkpoint.
"""

from typing import NamedTuple

from everstep.core.loop.position import Position, Range

_NAME_THEM = 'Give each loop a name, as in manager.epochs(start, stop, name="warm-up")'
_UNKNOWN = (
    "this script reached a loop over {own}, but the other groups are in one over {job}. It is "
    "exiting to avoid resuming in the wrong loop. Make sure that all nodes run the same script "
    "and read the same checkpoint"
)
_SEVERAL = (
    "this script reached a loop over {own}, but the job has run several loops with the same end. "
    f"The script may have skipped one, so Everstep cannot tell which loop this is. {_NAME_THEM}"
)
_LOOP_SKIPPED = (
    "this script reached a loop over {own}, but the checkpoint has one over {job}, and a later "
    "one that matches. The script must enter all its loops; those completed before the checkpoint "
    f"are skipped automatically. If you have changed their lengths: {_NAME_THEM}"
)


class Refusal(NamedTuple):
    """Why the script's loop cannot be matched safely. The worker raises an error with this text."""

    why: str
    # Another attempt can succeed, since the job may be just about to begin this loop.
    is_transient: bool = False


def index_among(own: Range, job: Position, passed: int, *, may_be_edited: bool) -> int | Refusal:
    """Return the index of the script's loop in `job.ranges`, the loops that the job has begun.

    The script is past the first `passed` of them. The job is in the last, at the epoch or step
    `job.number`. The result is `len(job.ranges)` for a loop that the job has yet to begin.
    `may_be_edited` says that `job` is from a checkpoint, which another version of the script may
    have written.
    """
    ahead = range(passed, len(job.ranges))
    # Either the job has begun no further loop, or the state is from release 0.4, which stored no
    # arguments to compare. Otherwise `unit` is "epoch" or "step".
    if not ahead or not job.ranges[passed].unit:
        return passed
    expected = job.ranges[passed]
    words = {"own": _describe(own), "job": _describe(job.ranges[-1])}
    fitting = [index for index in ahead if _fits(own, job.ranges[index])]
    if len(fitting) > 1 and own.start != job.ranges[fitting[0]].start:
        return Refusal(_SEVERAL.format(**words))
    # `is_live` is True if running groups are at this position, and False for a checkpoint's.
    if not job.is_live:
        if may_be_edited and fitting and fitting[0] != passed and not own.name:
            return Refusal(_LOOP_SKIPPED.format(own=_describe(own), job=_describe(expected)))
        # The user may have changed the loop's length since.
        return fitting[0] if fitting else passed
    if fitting:
        return fitting[0]
    # The stop may depend on the start, as in `epochs(start, start + 10)`.
    is_alike = (own.unit, own.name) == (expected.unit, expected.name)
    is_within_both = own.start < expected.stop and job.number < min(own.stop, expected.stop)
    if len(ahead) == 1 and is_alike and is_within_both:
        return passed
    return Refusal(_UNKNOWN.format(**words), is_transient=True)


def _fits(own: Range, other: Range) -> bool:
    if own.name or other.name:
        return own.name == other.name
    return (own.unit, own.stop) == (other.unit, other.stop)


def _describe(loop: Range) -> str:
    name = f", name={loop.name!r}" if loop.name else ""
    return f"{loop.unit}s({loop.start}, {loop.stop}{name})"

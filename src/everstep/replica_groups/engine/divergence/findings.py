"""Says what a difference between the members' weights means, and what the user is told of it.

An investigation (`Comparison.investigate` in comparison.py) ends in a `Finding`. The functions here
only compute from what the members have exchanged, so every member arrives at the same conclusion. A
*newcomer* is a member that has recently copied its state from the others, the *veterans*.
"""

import dataclasses
import enum
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from everstep.core.witnesses import outvoted, veterans_among

_CAUSES = (
    "the usual cause is unregistered state that affects the weights, such as a GradScaler, a "
    "moving average or a counter: call manager.register() for it (`everstep help ema`). Other "
    "causes: (1) The group copied weights that were temporarily modified: begin each iteration "
    "with manager.start_step(). (2) An update bypasses Everstep: wrap every module and optimizer "
    "that trains, and call manager.allreduce() on gradients that you compute yourself. (3) Each "
    "group changes gradients or weights using its own random numbers or data: use the same ones "
    "everywhere, from a generator seeded with manager.current_step(). If the module is allowed to "
    "differ, pass `lambda: module.state_dict()` to register_state_dict_fn. If none of these "
    "applies, test the machines' memory and GPUs."
)
_NO_MAJORITY = (
    "the replica groups {} train different models: {}. If a group has just rejoined, " + _CAUSES
)
_NEWCOMERS_DIFFER = (
    "replica group {} has just rejoined or joined, and has different weights than the groups that "
    "kept training: {}. In that case " + _CAUSES
)
_SOME_DIFFER = (
    "replica group {} has different weights than the majority: {}. The script takes a different "
    "branch in that group, or memory or a GPU flips bits. If it happens there again, test the "
    "machine."
)
_ROUNDING = (
    "the replica groups' weights differ by rounding: {}, {}. All groups will periodically copy "
    "the weights of {}. If one group changes its weights temporarily, for example for validation, "
    "and undoes that by arithmetic, keep a clone and copy_() it back instead. Otherwise the "
    "groups' hardware or libraries differ in the last bits, and no action is needed."
)


class Conclusion(enum.Enum):
    """What an investigation has found."""

    # The weights are equal after all.
    EQUAL = "equal"
    # The veterans or a majority have equal weights, and the others are wrong.
    SOME_DIFFER = "some differ"
    # Nobody can tell whose weights are right. An example is a job of just two veterans.
    NO_MAJORITY = "no majority"
    # The members' hardware rounds differently, so nobody is wrong.
    ROUNDING = "rounding"


@dataclasses.dataclass(frozen=True)
class Finding:
    """The result of an investigation, which is the same on every member."""

    conclusion: Conclusion
    # The members whose weights are wrong, by their position among those compared.
    differing: tuple[int, ...] = ()
    # A message for the user: what differs, since when, and what to do. It is empty for EQUAL, and
    # for a ROUNDING that an earlier investigation has reported already.
    text: str = ""
    # Which parameter differs, and since when.
    what: str = dataclasses.field(default="", compare=False)
    # The differing members that are newcomers, and those of them that another copy would not help.
    newcomers: tuple[int, ...] = ()
    incurable: tuple[int, ...] = ()
    # If the difference is resolved by copying one member's weights to all, this is that member.
    source: int = 0


class Standing(NamedTuple):
    """What a member tells the others of its past, to decide whose weights to trust."""

    # The step at which it got the job's state.
    joined_at: int
    # Whether its weights have been found equal to the others' since then.
    was_compared: bool
    # Whether it has lately differed as a newcomer, and has copied the state again since.
    has_differed: bool


def longest_here(standings: Sequence[Standing]) -> int:
    """Return the position of the first member among those that have trained for longest."""
    return min(range(len(standings)), key=lambda rank: standings[rank].joined_at)


def real_difference(
    rows: Sequence[Hashable],
    names: Sequence[str],
    what: str,
    standings: Sequence[Standing],
    step: int,
) -> Finding:
    """Return the Finding for a difference beyond rounding. `rows` has each member's digests.

    If all veterans agree, they are right, however many newcomers differ. Otherwise it takes a
    majority, in which a newcomer adds a vote to a veteran's only if it `was_compared`. Until then
    it merely repeats what its donor had.
    """
    veterans = veterans_among([each.joined_at for each in standings], step)
    compared = [rank for rank, each in enumerate(standings) if each.was_compared]
    differing = outvoted(rows, veterans, compared)
    if differing is None:
        text = _NO_MAJORITY.format(_join_names(names), what)
        return Finding(Conclusion.NO_MAJORITY, text=text, what=what, source=longest_here(standings))
    newcomers = tuple(rank for rank in differing if rank not in veterans)
    # A newcomer may have had a flipped bit, like any member, so it copies the state once more. But
    # if nobody confirms the veteran's weights, that would hide a difference which may be the
    # veteran's.
    is_confirmed = len(rows) - len(differing) > 1
    incurable = tuple(it for it in newcomers if standings[it].has_differed or not is_confirmed)
    message = _NEWCOMERS_DIFFER if newcomers == differing else _SOME_DIFFER
    text = message.format(_join_names([names[rank] for rank in differing]), what)
    source = min(veterans.difference(differing))
    return Finding(Conclusion.SOME_DIFFER, differing, text, what, newcomers, incurable, source)


def rounding_difference(
    parameter: str, when: str, names: Sequence[str], source: int, *, is_new: bool
) -> Finding:
    """Return the Finding for weights that differ by rounding. All take over those of `source`."""
    text = _ROUNDING.format(parameter, when, names[source]) if is_new else ""
    what = f"{parameter} differs by rounding, {when}"
    return Finding(Conclusion.ROUNDING, text=text, what=what, source=source)


def when_last_equal(
    step: int, first_steps: list[int], last_compared_steps: list[int], levelled_steps: list[int]
) -> tuple[int, str]:
    """Return the most recent step known to have had equal weights, and a phrase for messages.

    The caller needs that step because rounding errors grow with the number of steps since then.
    Each list has one step number for each member, or -1 if the member has no such step:

    - `first_steps`: when the member began to compare weights.
    - `last_compared_steps`: when it most recently found this vote's part of the weights equal.
    - `levelled_steps`: when the weights were most recently levelled. Members whose hardware
      rounds differently level periodically: they all take over the weights of one member. The
      number is -1 unless the members are currently known to round differently.
    """
    # Members that round differently do not compare parts at their votes, so `last_compared_steps`
    # means nothing for them.
    members_round_differently = max(levelled_steps) >= 0
    equal_at = max(levelled_steps) if members_round_differently else max(last_compared_steps)
    if equal_at >= 0:
        return equal_at, f"since a step between {equal_at} and {step}"
    # No member has compared this part of the weights before. Groups begin with equal weights, so
    # assume that the part was equal when the members began to compare.
    equal_at = min((at for at in first_steps if at >= 0), default=step)
    return equal_at, f"at step {step}, when it was first compared"


def _join_names(names: Sequence[str]) -> str:
    """Join names as in a sentence: a, b and c."""
    *others, last = names
    return " and ".join(filter(None, (", ".join(others), last)))

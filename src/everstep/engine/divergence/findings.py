"""Says what a difference between the members' weights means, and what the user is told of it.

An investigation (`Comparison.investigate` in comparison.py) ends in a `Finding`. The functions here
only compute from what the members have exchanged, so every member arrives at the same verdict.
"""

import dataclasses
import enum
from collections.abc import Collection, Hashable, Sequence

from everstep.core.witnesses import outvoted

_NO_MAJORITY = (
    "the replica groups {} train different models: {}. If a group has just returned, the script "
    "usually has state of its own that changes the weights, such as an average or a counter: call "
    "manager.register() for it (`everstep help ema`). Or it has copied weights that were changed "
    "for a moment: begin each iteration with manager.start_step(). Or an update bypasses Everstep: "
    "wrap every module and optimizer that trains, and manager.allreduce() a gradient that you "
    "compute yourself. Or each script changes gradients or weights using its own random numbers or "
    "data: draw the same ones everywhere, from a generator seeded with manager.current_step(). If "
    "the module may differ, give register_state_dict_fn `lambda: module.state_dict()`. If none of "
    "these applies, test the machines' memory and GPUs."
)
_SOME_DIFFER = (
    "replica group {} has other weights than the majority: {}. If it has just returned, the script "
    "usually has state of its own that changes the weights: call manager.register() for that "
    "state. Or it has copied weights that were changed for a moment: begin each iteration with "
    "manager.start_step(). Otherwise the script takes a different branch in that group, or memory "
    "or a GPU flips bits. If it happens there again, test the machine."
)
_ROUNDING = (
    "the replica groups' weights differ by rounding: {}, {}. All groups will periodically take "
    "over the weights of {}. If one group changes its weights temporarily, as for a validation, "
    "and undoes that by arithmetic, keep a clone and copy_() it back instead. Otherwise the "
    "groups' hardware or libraries differ in the last bits, and you need not do anything."
)


class Verdict(enum.Enum):
    """What an investigation has found."""

    # The weights are equal after all.
    EQUAL = "equal"
    # A majority has equal weights, and the others are wrong.
    SOME_DIFFER = "some differ"
    # Nobody can tell whose weights are right. With two members that is always so.
    NO_MAJORITY = "no majority"
    # The members' hardware rounds differently, so nobody is wrong.
    ROUNDING = "rounding"


@dataclasses.dataclass(frozen=True)
class Finding:
    """The result of an investigation, which is the same on every member."""

    verdict: Verdict
    # If a majority agrees: the members that differ from it, by their position among those compared.
    differing: tuple[int, ...] = ()
    # A message for the user: what differs, since when, and what to do. It is empty for EQUAL, and
    # for a ROUNDING that an earlier investigation has reported already.
    text: str = ""
    # Which parameter differs, and since when.
    what: str = dataclasses.field(default="", compare=False)


def real_difference(
    rows: Sequence[Hashable], names: Sequence[str], what: str, witnesses: Collection[int]
) -> Finding:
    """Return the Finding for a difference beyond rounding. `rows` has each member's digests."""
    differing = outvoted(rows, witnesses)
    if differing is None:
        return Finding(
            Verdict.NO_MAJORITY, text=_NO_MAJORITY.format(_join_names(names), what), what=what
        )
    return Finding(
        Verdict.SOME_DIFFER,
        differing,
        _SOME_DIFFER.format(_join_names([names[rank] for rank in differing]), what),
        what,
    )


def rounding_difference(parameter: str, when: str, source: str, *, is_new: bool) -> Finding:
    """Return the Finding for weights that differ by rounding. All take over those of `source`."""
    text = _ROUNDING.format(parameter, when, source) if is_new else ""
    return Finding(Verdict.ROUNDING, text=text, what=f"{parameter} differs by rounding, {when}")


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


def witnesses_among(first_steps: list[int], last_compared_steps: list[int]) -> list[int]:
    """Return the ranks of the witnesses (core/witnesses.py). The lists are `when_last_equal`'s."""
    compared = [rank for rank, step in enumerate(last_compared_steps) if step >= 0]
    # If nobody has been compared yet, the members that have been here for longest count.
    earliest = min(first_steps)
    return compared or [rank for rank, step in enumerate(first_steps) if step == earliest]


def _join_names(names: Sequence[str]) -> str:
    """Join names as in a sentence: a, b and c."""
    *others, last = names
    return " and ".join(filter(None, (", ".join(others), last)))

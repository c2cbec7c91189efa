"""The result of a step, as the script gets it from `optimizer.step()`.

The Stepper makes it when the step is decided (stepper.py). The Engine also hands it to the parts
that must follow the steps, such as the samplers.
"""

import dataclasses
from collections.abc import Collection
from typing import Any, NamedTuple

from everstep.core.member.attempts import Beginning
from everstep.core.types import MemberId, QuorumId
from everstep.replica_groups.engine.reductions.header import Contributions


@dataclasses.dataclass(frozen=True)
class StepResult:
    """The result of `optimizer.step()`. It is truthy if the step committed.

    - `committed`: whether the step committed. All groups in the quorum get the same value.
    - `step`: the number of committed steps.
    - `participants`: the number of groups that contributed gradients.
    - `why`: the reason, if the step did not commit.
    - `loss`: the return value of the closure.
    - `ran_along`: True if this group was still fetching the state, so its batch did not count.
    """

    committed: bool
    step: int
    participants: int
    why: str = ""
    loss: Any = None
    # Except for `ran_along`, the remaining fields are for Everstep itself.
    contributions: Contributions = dataclasses.field(
        default_factory=Contributions, repr=False, compare=False
    )
    # A checkpoint is due.
    saves: bool = dataclasses.field(default=False, repr=False)
    # This group was evicted from the quorum, and no longer holds the job's state.
    is_left_out: bool = dataclasses.field(default=False, repr=False)
    # This public field stands here so that the older fields keep their positions.
    ran_along: bool = dataclasses.field(default=False, repr=False)
    # The vote has let joiners in, who wait for the beginning of the next step.
    lets_in: bool = dataclasses.field(default=False, repr=False, compare=False)
    # A step may reduce other values before its gradients, such as a count of tokens. This is the
    # number of groups in the first such reduction, or 0 if the gradients came first. advice.py
    # compares it with `participants`, to warn of a group that was lost in between.
    first_reduction_groups: int = dataclasses.field(default=0, repr=False, compare=False)
    # The step's learners: the groups that were catching up in it.
    listeners: tuple[MemberId, ...] = dataclasses.field(default=(), repr=False, compare=False)
    # All members have asked for a vote at the next iteration boundary, to let joiners in.
    is_entry_vote_due: bool = dataclasses.field(default=False, repr=False, compare=False)

    def __bool__(self) -> bool:
        return self.committed


class EndedAttempt(NamedTuple):
    """What all members know alike of an attempt that is decided."""

    begun: Beginning
    # The quorum that has made its last reduction.
    reduced_in: QuorumId | None
    # The members of its last backward pass.
    reduced_by: Collection[MemberId]

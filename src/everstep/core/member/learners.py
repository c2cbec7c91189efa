"""The progress and the failures of a joiner that copies the state while the others keep training.

A joiner that catches up in this way is a *learner*. It takes part in every reduction and vote, but
contributes nothing. Meanwhile it copies the state of one donor, piece by piece, until its copy is
verified. The rules are P1 to P6 of docs/internals/protocol.md.

    ENTERED --> FETCHING --> CHECKING --> FULL

If anything keeps a learner from catching up, it drops out: it asks for a failure round, leaves the
quorum in that round, and defers its next join until its script begins another iteration. Then it
joins again, or after too many drop-outs *stays out* until it is restarted or a new history begins.
"""

import collections
import dataclasses
import enum

# A group stays out after dropping out this many times for one reason. LATE has no limit.
DROP_OUTS_MAX = 3
# The first steps of a process are cold: they import, allocate and compile.
COLD_STEPS = 2
# The others wait for a learner in every collective, so a *late* one drops out. It is late
# in a cold step once its computing time exceeds that of the full members by this fraction.
LATE_MARGIN = 0.1
# A member that has computed for less than this is never late. Dropping out and joining again
# would cost the others about as much time as they lose by waiting.
LATE_FLOOR_S = 0.25
# What it costs the others if a learner leaves and enters again, where each of the two builds an
# NCCL communicator. A build takes seconds on a large job, and so does a first step on a GPU.
NCCL_REENTRY_S = 10.0
# The interval at which a learner checks whether it is late.
LATENESS_CHECK_S = 0.01
# With long steps, the interval is this share of the full members' computation.
LATENESS_CHECK_SHARE = 0.002


class CatchUpStage(enum.IntEnum):
    """A learner's progress, which it sends with its vote.

    A group of several ranks sends the stage of the rank that is furthest behind.
    """

    # It has not voted in this quorum yet.
    ENTERED = 0
    # It wants to read its donor's state during the next step.
    FETCHING = 1
    # It wants to compare its state with its donor's at the next vote.
    CHECKING = 2
    # It has found its state equal to its donor's. It is a full member if this step commits.
    FULL = 3


class DropOutReason(enum.IntEnum):
    """Why a group drops out."""

    # Its first steps take long. LATE never makes a group stay out, so it is also used for bad
    # timing, such as being let in halfway through the others' iteration.
    LATE = 0
    # Its donor could not provide the state.
    NOT_SERVED = 1
    # Its state does not become equal to the donor's, or does not stay equal. This has nothing to do
    # with being *settled* in a quorum (replica.py).
    UNSETTLED = 2
    # Its script does something different from the other members' scripts.
    ELSEWHERE = 3
    # Its script has voted against a step that the others have committed.
    OBJECTED = 4


@dataclasses.dataclass
class DropOutCounts:
    """How often one process has dropped out, and why, since it last held the state."""

    _counts: collections.Counter[DropOutReason] = dataclasses.field(
        default_factory=collections.Counter
    )
    # The reason why the group stays out, or "" while it still tries to join.
    stays_out_for: str = ""

    def note(self, reason: DropOutReason, detail: str) -> None:
        """Count a drop-out, and stay out after DROP_OUTS_MAX for one reason other than LATE."""
        self._counts[reason] += 1
        if reason is not DropOutReason.LATE and self._counts[reason] >= DROP_OUTS_MAX:
            self.stays_out_for = f"it has failed to join {DROP_OUTS_MAX} times: {detail}"

    def clear(self) -> None:
        self._counts.clear()
        self.stays_out_for = ""

    @property
    def needs_all_at_once(self) -> bool:
        """Whether the others must pause while this group fetches the whole state at once.

        This is True once a fetch piece by piece has failed to make the state equal to the donor's.
        """
        return self._counts[DropOutReason.UNSETTLED] > 0

    def patience_s(self, longest_compute_s: float, reentry_s: float) -> float:
        """Return how long this member may compute between two collectives of a cold step.

        `longest_compute_s` is how long the full members compute. The margin and the floor double
        with each LATE drop-out, so that a group that never gets faster still joins in the end. With
        a `longest_compute_s` of 10 s, the result is 11 s at first, then 12 s, then 14 s.
        `reentry_s` is added, since a drop-out and a new join would pause the others for that long.
        """
        factor = 2.0 ** self._counts[DropOutReason.LATE]
        return (
            max(longest_compute_s * (1 + LATE_MARGIN * factor), LATE_FLOOR_S * factor) + reentry_s
        )

"""An immutable snapshot of this group's membership in the job: its quorum, step and departure.

Several threads share the member's state machine under a lock. Other code in the worker calls
`MemberRuntime.view()`, and reads the snapshot without that lock.
"""

import msgspec

from everstep.core.member.follower import Follower
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.messages import Donor
from everstep.core.types import FailureRound, Lineage, MemberId, Quorum


class MemberView(msgspec.Struct, frozen=True, kw_only=True):
    """The machine's fields at one moment.

    replica_state.py, joining.py and departure.py in core/member/ say what they mean.
    """

    config: ReplicaConfig
    member: MemberId
    quorum: Quorum | None
    lineage: Lineage | None
    round: FailureRound
    evictions: int
    is_settled: bool
    is_frozen: bool
    is_learner: bool
    needs_all_at_once: bool
    donor: Donor
    donors_named: int
    is_departing: bool
    has_left: bool
    others_stay: bool
    preempted: MemberId | None
    is_preemption_known_to_all: bool
    is_too_late: bool

    @property
    def step(self) -> int:
        """How many steps have committed, or -1 while this member has no training state."""
        return self.lineage.step if self.lineage is not None else -1

    @property
    def holds_state(self) -> bool:
        return self.lineage is not None and not self.is_learner

    @property
    def rank(self) -> int | None:
        """This member's rank in its quorum, or None."""
        return self.quorum.rank_of(self.member) if self.quorum is not None else None


def view_of(machine: Replica | Follower) -> MemberView:
    """Return the view of a machine whose lock the caller holds."""
    return MemberView(
        config=machine.config,
        member=machine.member,
        quorum=machine.quorum,
        lineage=machine.lineage,
        round=machine.round,
        evictions=machine.evictions,
        is_settled=machine.is_settled,
        is_frozen=machine.is_frozen,
        is_learner=machine.is_learner,
        needs_all_at_once=machine.joining.needs_all_at_once,
        donor=machine.joining.donor,
        donors_named=machine.joining.donors_named,
        is_departing=machine.is_departing,
        has_left=machine.departure.has_left,
        others_stay=machine.departure.others_stay,
        preempted=machine.departure.preempted,
        is_preemption_known_to_all=machine.departure.is_preemption_known_to_all,
        is_too_late=machine.departure.is_too_late,
    )

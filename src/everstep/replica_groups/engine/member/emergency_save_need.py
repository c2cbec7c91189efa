"""Decides when a group must write an emergency checkpoint, because the job's state may be lost.

This runs on the group's rank 0. A *holder* is a group that has the job's current state. A group
relies only on the holders that made its last step, and are still in its quorum.

`replica` is the group's state machine. These of its properties matter here:

    cannot_train       steps must wait for the lighthouse, for absent groups, or for joiners
    is_departing       the group is asked to leave, or has left
    newest_proposal    the planned next quorum, which lacks the groups that leave
    is_frozen          a failure round is open, so the lighthouse has yet to say who continues
    has_current_view   the lighthouse is reachable, and no failure awaits its decision
"""

import time

from everstep.core.member.replica import Replica
from everstep.core.messages import Activity
from everstep.core.types import Quorum
from everstep.replica_groups.engine.member.main_rank import MainRank
from everstep.replica_groups.engine.member.runtime import MemberRuntime

# A holder that cannot train saves after this time. An ordinary failure is over within seconds,
# whatever the length of a step, so it causes no save.
STALL_S = 30.0
# A group that is asked to leave has this long to learn that others stay, or to finish a short step.
LEAVING_S = 1.0
# A group that fails waits this long to see whether the other holders fail with it.
FAILING_S = 2.0


class EmergencySaveNeed:
    """Tells the emergency save thread of a group's leader whether a save is needed now."""

    def __init__(self, runtime: MemberRuntime, main_rank: MainRank) -> None:
        self._runtime = runtime
        self._main_rank = main_rank
        # When this object first saw that the group is asked to leave.
        self._leaving_since: float | None = None

    @property
    def position(self) -> int:
        """This group's place among the holders, from 0. A group that has just joined comes last."""
        holders = self._main_rank.last_members
        member = self._replica.member
        return holders.index(member) if member in holders else len(holders)

    def has_stalled(self) -> bool:
        """Return whether this holder has waited for STALL_S, and the job cannot train.

        To wait for a group that computes or validates is no such stall.
        """
        with self._runtime.changed:
            activity, seconds = self._replica.stopwatch.activity_at(time.monotonic())
            has_waited = activity is Activity.WAITING and seconds >= STALL_S
            return has_waited and self._has_trained_state and self._replica.cannot_train

    def may_leave_last(self) -> bool:
        """Return whether this holder is asked to leave, and knows of no holder that stays."""
        with self._runtime.changed:
            replica = self._replica
            if not replica.is_departing and not self._runtime.is_leave_requested:
                return False
            now = time.monotonic()
            if self._leaving_since is None:
                self._leaving_since = now
            if now < self._leaving_since + LEAVING_S or not self._has_trained_state:
                return False
            return not self._does_a_holder_stay_in(replica.newest_proposal)

    def may_fail_last(self) -> bool:
        """Return whether this holder, which is about to be ended, may be the last one.

        One cause may end all groups at once, such as an outage of the storage that has their data.
        So the first holder waits a little to see whether the others go, and they need not wait.
        """
        with self._runtime.changed:
            replica = self._replica
            if not self._has_trained_state:
                return False
            if replica.is_departing:
                return not self._does_a_holder_stay_in(replica.newest_proposal)
            is_first = self._main_rank.participating_rank(self._runtime) == 0
            if not is_first and self._does_a_holder_stay_in(replica.quorum):
                return False
            self._runtime.changed.wait_for(
                lambda: not self._has_other_holder(replica.quorum), FAILING_S
            )
            return not self._does_a_holder_stay_in(replica.quorum)

    @property
    def _replica(self) -> Replica:
        replica = self._runtime.replica
        assert isinstance(replica, Replica), "only a leader asks"
        return replica

    @property
    def _has_trained_state(self) -> bool:
        """Whether this group is a holder, and the job has made a step since it began or resumed."""
        lineage = self._replica.lineage
        is_trained = lineage is not None and not lineage.is_before_first_step
        return is_trained and self._replica.holds_state

    def _does_a_holder_stay_in(self, quorum: Quorum | None) -> bool:
        """Return whether another holder surely lives on in this quorum, once this one has gone."""
        replica = self._replica
        if replica.departure.has_left and not replica.is_frozen:
            # A vote has let this group go, and has said whether others stay.
            return replica.departure.others_stay
        return replica.has_current_view and self._has_other_holder(quorum)

    def _has_other_holder(self, quorum: Quorum | None) -> bool:
        others = (it for it in self._main_rank.last_members if it != self._replica.member)
        return quorum is not None and any(map(quorum.is_member, others))

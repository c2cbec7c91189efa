"""Says how long a job's last members put off leaving, so that another group can take over.

The job ends with its last members, unless a successor joins in time. proposals.py asks here before
it lets them go (rule G13 of docs/internals/protocol.md).
"""

from everstep.core.lighthouse.membership import leaving
from everstep.core.lighthouse.state.lighthouse_state import JobState


class Handover:
    """The last members' two waits: for a successor to connect, and for a joiner to get ready."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        # If no joiner is in sight, the last members stay until this time, in case one connects.
        # drains.py sets the time.
        self.successor_deadline: float | None = None
        # If a joiner is connected but cannot be proposed yet, the last members stay until this time
        # instead. It is None before and after this *wait for joiners*.
        self._joiners_deadline: float | None = None
        # The wait for joiners happens only once. This flag is set when the wait begins.
        self._has_awaited_joiners = False

    def next_deadline(self) -> float | None:
        waits = (self.successor_deadline, self._joiners_deadline)
        return min((until for until in waits if until is not None), default=None)

    def extend_deadline(self, seconds: float) -> None:
        """Give a successor more time to connect, because the lighthouse itself has been paused.

        The wait for joiners is not extended, since it must end within the leavers' `drain_grace_s`.
        """
        if self.successor_deadline is not None:
            self.successor_deadline += seconds

    def expire(self, now: float) -> None:
        """End the waits whose time is up."""
        if self.successor_deadline is not None and now >= self.successor_deadline:
            self.successor_deadline = None
        if self._joiners_deadline is not None and now >= self._joiners_deadline:
            self._joiners_deadline = None
        if not self._state.leaving:
            # Nobody is leaving now. Future leavers get a wait for joiners of their own.
            self._has_awaited_joiners = False

    def expects_successor(self, now: float) -> bool:
        """Return whether a group may still get ready to take over from the last members.

        The caller asks only while no joiner is ready to be proposed. This method also begins the
        wait for joiners.
        """
        peers = map(self._state.roster.of, self._state.joiners)
        joiners = (peer for peer in peers if peer is not None)
        # A joiner will not enter if it runs another release of Everstep (`kept_out_for`), or has
        # stopped trying to join (`stays_out_for`).
        if all(peer.kept_out_for or peer.heartbeat.stays_out_for for peer in joiners):
            # There is no joiner that will enter, but a new group may connect until the deadline.
            return self.successor_deadline is not None
        # A joiner is connected but not ready, and may hang. So it gets a single short wait.
        if not self._has_awaited_joiners:
            self._has_awaited_joiners = True
            self._joiners_deadline = now + leaving.patience_s(self._state)
        return self._joiners_deadline is not None

    def stop_awaiting_joiners(self) -> None:
        """Use up the one wait for joiners, since the leavers have already waited long enough.

        Suppose a new member's first steps are so slow that the others cannot leave. The lighthouse
        evicts the new member (leaving.py), and calls this method. The leavers may now be the last
        members. When the evicted group comes back as a joiner, they do not wait for it again.
        """
        self._has_awaited_joiners = True
        self._joiners_deadline = None

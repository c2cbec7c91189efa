"""Finds members that reach the lighthouse but not each other, and chooses which to evict.

The *path* between two members is the network between them. The evidence that it is broken is a
*complaint*: a member reports that a collective failed because a peer's host does not answer. A
closed connection proves nothing, since any member that is interrupted closes its connections.

After the first complaint about a path, the quorum just reconnects. If a second one follows before
the training has got going again, one of the two members is evicted. It may come back after a
*pause*, and is then on *probation* for a while: a single complaint is enough to evict it again,
for twice as long. This is rule G8 of docs/internals/protocol.md.
"""

import collections
from collections.abc import Callable, Collection

import msgspec

from everstep.core.types import BoundedDict, MemberId, OrderedSet

# The probation after a pause lasts twice as long as the pause, and at least this long.
PROBATION_S = 60.0
# It also lasts until the job has made this many steps since the pause began. A group rejoins only
# at the end of a step, which may be minutes after its pause.
PROBATION_STEPS = 5
PAUSE_MAX_S = 600.0
# The maximum number of pauses that are remembered.
KEPT_MAX = 1000

# A pair is the replica_ids at the two ends of a path, in sorted order.
Pair = tuple[str, str]


class Pause(msgspec.Struct):
    """Keeps a group from joining for a while. `why` is a text for people."""

    why: str
    until: float
    pause_s: float
    began_at_step: int
    is_over: bool = False


class BrokenPaths:
    """The broken paths of one job.

    Pairs are named by replica_id, because a path outlives the processes at its ends.
    """

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        # The complaints since the last Grant. Each is a reporter and the peer that it cannot reach.
        self._complaints: OrderedSet[tuple[MemberId, MemberId]] = OrderedSet()
        # For each broken path, this is the step at which it was last reported.
        self._reported_at_step: dict[Pair, int] = {}
        # Each group's last pause, by replica_id.
        self._pauses: dict[str, Pause] = BoundedDict(KEPT_MAX)
        # The job's step in the latest failure round.
        self._step = 0

    def complain(self, reporter: MemberId, peer: MemberId) -> None:
        """Note that `reporter` got no answer from `peer` in a collective of the current quorum."""
        if reporter.replica_id != peer.replica_id:
            self._complaints.add((reporter, peer))

    def check(
        self,
        answered: Collection[MemberId],
        step: int,
        now: float,
        dispensability: Callable[[MemberId], int],
    ) -> dict[MemberId, str]:
        """Return whom to evict, and why. Call it once per failure round, when deciding it.

        `answered` are the members that have answered the round. Of two members, the one with
        the higher `dispensability` is evicted. Members without state must score higher than
        members with state, so that the last one with the state stays.
        """
        complaints = [
            (reporter, peer)
            for reporter, peer in self._complaints
            if reporter in answered and peer in answered
        ]
        self._complaints.clear()
        self._step = step
        # An earlier complaint is forgotten once two steps have been committed since. One step does
        # not show that the path works: its reductions may have finished before the path broke.
        still_broken = {
            pair: reported_step
            for pair, reported_step in self._reported_at_step.items()
            if step - reported_step < 2
        }
        self._reported_at_step = still_broken | {_pair(*ends): step for ends in complaints}
        # A complaint counts if it is the second about its path, or if one end is on probation.
        confirmed = [
            ends
            for ends in complaints
            if _pair(*ends) in still_broken or any(self._is_on_probation(m, now) for m in ends)
        ]
        # Evict one member at a time, until each of these complaints has lost one of its ends.
        evicted: dict[MemberId, str] = {}
        while confirmed:
            member = self._most_dispensable(confirmed, dispensability, now)
            first, second = next(ends for ends in confirmed if member in ends)
            other = second if first == member else first
            evicted[member] = self._evict(member, other, now)
            confirmed = [ends for ends in confirmed if member not in ends]
        return evicted

    def begin_pause(self, replica_id: str, pause_s: float, why: str, now: float) -> None:
        """Keep this group from joining for `pause_s`, after a broken path or failed builds."""
        # A full BoundedDict drops its oldest key. Removing the key first makes it the newest.
        self._pauses.pop(replica_id, None)
        self._pauses[replica_id] = Pause(why, now + pause_s, pause_s, self._step)

    def pause_of(self, replica_id: str) -> Pause | None:
        """Return the pause that keeps this group out now, if there is one."""
        pause = self._pauses.get(replica_id)
        return pause if pause is not None and not pause.is_over else None

    def end_pauses(self, now: float) -> bool:
        """End the pauses whose time is up. Returns whether a group may now join again."""
        ended = [
            pause for pause in self._pauses.values() if not pause.is_over and now >= pause.until
        ]
        for pause in ended:
            pause.is_over = True
        return bool(ended)

    def next_deadline(self) -> float | None:
        return min(
            (pause.until for pause in self._pauses.values() if not pause.is_over), default=None
        )

    def _most_dispensable(
        self,
        complaints: list[tuple[MemberId, MemberId]],
        dispensability: Callable[[MemberId], int],
        now: float,
    ) -> MemberId:
        """Return which end of these complaints to evict first.

        At equal `dispensability`, that is the member with the most broken paths. If A is cut off
        from B, C and D, then A must go, and not the other three. Further ties go against a member
        on probation, then against one that has not complained, then against the one that started
        last.

        The first complaint interrupts the probes of all other members. So if only B has complained,
        and only about A, then B has reached the other peers that it probed. A may reach nobody.
        """
        reporters = {reporter for reporter, _ in complaints}
        broken_paths_of = collections.Counter(
            name for pair in self._reported_at_step for name in pair
        )
        return max(
            (member for ends in complaints for member in ends),
            key=lambda member: (
                dispensability(member),
                broken_paths_of[member.replica_id],
                self._is_on_probation(member, now),
                member not in reporters,
                member.incarnation,
            ),
        )

    def _is_on_probation(self, member: MemberId, now: float) -> bool:
        """Return whether the group had a pause so recently that its path is not trusted yet."""
        pause = self._pauses.get(member.replica_id)
        if pause is None:
            return False
        is_few_steps_ago = 0 <= self._step - pause.began_at_step <= PROBATION_STEPS
        return is_few_steps_ago or now < pause.until + max(PROBATION_S, 2 * pause.pause_s)

    def _evict(self, member: MemberId, other: MemberId, now: float) -> str:
        """Begin the member's pause, forget the complaints about it, and return the reason."""
        name = member.replica_id
        pause_s = self._pause_s
        if self._is_on_probation(member, now):
            pause_s = min(2 * self._pauses[name].pause_s, PAUSE_MAX_S)
        why = (
            f"it and {other.replica_id} could not reach each other, though both reach the "
            f"lighthouse; it may rejoin {pause_s:g} s after its eviction: check the network "
            "between them"
        )
        self.begin_pause(name, pause_s, why, now)
        self._reported_at_step = {
            pair: step for pair, step in self._reported_at_step.items() if name not in pair
        }
        return (
            f"{member} and {other} cannot reach each other; {member} is evicted for {pause_s:g} s"
        )


def _pair(a: MemberId, b: MemberId) -> Pair:
    return min(a.replica_id, b.replica_id), max(a.replica_id, b.replica_id)

"""Finds members that cannot reach each other although both reach the lighthouse, and chooses which one to leave out.

The evidence is a collective that failed because a peer's host does not answer. A closed connection proves nothing: the
member that is interrupted first closes its connections, and the others only notice. The first round about a pair just
makes new connections. If the second one finds that no step has succeeded since, one of the two is left out. It may come
back after a pause that doubles each time (rule G3a of docs/protocol.md).
"""

import collections
from collections.abc import Callable, Collection

import msgspec

from everstep.core.types import MemberId, Newest

PROBATION_S = 60.0  # at least, after a pause: the next complaint is enough then
PAUSE_MAX_S = 600.0
KEPT_MAX = 1000  # pauses

Pair = tuple[str, str]


class Pause(msgspec.Struct):
    """Until when a replica_id may not join, and why."""

    other: str
    until: float
    pause_s: float
    is_over: bool = False

    @property
    def why(self) -> str:
        return (
            f"it and {self.other} could not reach each other, though both reach the lighthouse; it is let in again "
            f"{self.pause_s:g} s after it was left out: check the network between them"
        )


class BrokenPaths:
    """The broken paths of one job. Pairs are named by replica_id, because a path outlives the processes at its ends."""

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        # (who, of whom), since the last Grant
        self._complaints: dict[tuple[MemberId, MemberId], None] = {}
        self._broken: dict[Pair, int] = {}  # at which step
        self._pauses: dict[str, Pause] = Newest(KEPT_MAX)

    def complain(self, reporter: MemberId, peer: MemberId) -> None:
        """`reporter` got no answer from `peer` in a collective of the current quorum."""
        if reporter.replica_id != peer.replica_id:
            self._complaints[reporter, peer] = None

    def judge(
        self,
        answered: Collection[MemberId],
        step: int,
        now: float,
        comes_first: Callable[[MemberId], int],
    ) -> dict[MemberId, str]:
        """Returns whom to leave out, and why. Call it once a round, when the round is decided.

        `answered` are the members that live. Of two, the one with the higher `comes_first` is left out. Members without
        state must rank above those with it: the last one with the state must stay.
        """
        complaints = [
            both for both in self._complaints if both[0] in answered and both[1] in answered
        ]
        self._complaints.clear()
        # A step of the round itself may have been committed since.
        before = {pair: since for pair, since in self._broken.items() if step <= since + 1}
        self._broken = before | {_pair(*both): step for both in complaints}
        pairs = [
            both
            for both in complaints
            if _pair(*both) in before or any(self._has_paused(m, now) for m in both)
        ]
        out: dict[MemberId, str] = {}
        while pairs:
            # Whom most cannot reach: one that is cut off from all others must not cost them theirs.
            breaks = collections.Counter(name for pair in self._broken for name in pair)
            member = max(
                (member for both in pairs for member in both),
                key=lambda m: (
                    comes_first(m),
                    breaks[m.replica_id],
                    self._has_paused(m, now),
                    m.incarnation,
                ),
            )
            other = next(b if a == member else a for a, b in pairs if member in (a, b))
            out[member] = self._leave_out(member, other, now)
            pairs = [both for both in pairs if member not in both]
        return out

    def pause_of(self, replica_id: str) -> Pause | None:
        pause = self._pauses.get(replica_id)
        return pause if pause is not None and not pause.is_over else None

    def end_pauses(self, now: float) -> bool:
        """Returns whether a group may join again."""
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

    def _has_paused(self, member: MemberId, now: float) -> bool:
        """The path has not worked for long enough since its last pause."""
        pause = self._pauses.get(member.replica_id)
        return pause is not None and now < pause.until + max(PROBATION_S, 2 * pause.pause_s)

    def _leave_out(self, member: MemberId, other: MemberId, now: float) -> str:
        name = member.replica_id
        pause_s = (
            min(2 * self._pauses[name].pause_s, PAUSE_MAX_S)
            if self._has_paused(member, now)
            else self._pause_s
        )
        self._pauses.pop(name, None)
        self._pauses[name] = Pause(other.replica_id, now + pause_s, pause_s)
        self._broken = {pair: step for pair, step in self._broken.items() if name not in pair}
        return (
            f"{member} and {other} do not reach each other; {member} makes way, for {pause_s:g} s"
        )


def _pair(a: MemberId, b: MemberId) -> Pair:
    return min(a.replica_id, b.replica_id), max(a.replica_id, b.replica_id)

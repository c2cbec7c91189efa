"""Detects silent and disconnected members, or nodes, from the times at which something was heard of them.

Two ideas are from memberlist. A member is suspected before it is declared dead. And an observer that was itself late,
because it was stopped or its loop was blocked, extends every deadline by that time first.
"""

import heapq
from collections.abc import Hashable
from typing import Generic, TypeVar

import msgspec

from everstep.core.messages import Cause

MemberT = TypeVar("MemberT", bound=Hashable)

LATENESS_MIN_S = 0.05  # a tick this much later than asked for is our own fault


class Doubt(msgspec.Struct, Generic[MemberT], frozen=True):
    """This member is about to be suspected of silence. `heard` clears it."""

    member: MemberT


class Suspicion(msgspec.Struct, Generic[MemberT], frozen=True):
    member: MemberT
    cause: Cause
    detail: str


class FailureDetector(Generic[MemberT]):
    """Keeps one deadline per member. `heard` is O(1); a heap, updated lazily, finds expired deadlines.

    A closed link may come back within `link_grace_s`. `ask_before_s`: before silence counts as death, time for a Doubt
    to be settled by asking; 0: no doubts.
    """

    def __init__(
        self, *, heartbeat_timeout_s: float, link_grace_s: float, ask_before_s: float = 0.0
    ) -> None:
        self._timeout_s = heartbeat_timeout_s
        self._link_grace_s = link_grace_s
        self._ask_before_s = ask_before_s
        self._silence_s = heartbeat_timeout_s - ask_before_s
        self._deadline: dict[MemberT, float] = {}
        self._closed: dict[MemberT, str] = {}
        self._doubted: dict[MemberT, None] = {}
        self._heap: list[tuple[float, int, MemberT]] = []
        self._pushed = 0
        self._wake_at: float | None = None

    def watch(self, member: MemberT, now: float) -> None:
        """Expect to hear from `member` from now on; its link is open."""
        self._closed.pop(member, None)
        self._doubted.pop(member, None)
        self._set(member, now + self._silence_s)

    def heard(self, member: MemberT, now: float) -> None:
        """Something arrived on the member's open link. A member that was given up for silence is watched again."""
        if member not in self._deadline:
            self.watch(member, now)
        elif member not in self._closed:
            self._deadline[member] = now + self._silence_s
            if self._doubted:
                self._doubted.pop(member, None)

    def is_doubted(self, member: MemberT) -> bool:
        return member in self._doubted

    def link_closed(self, member: MemberT, detail: str, now: float) -> None:
        if member in self._deadline:
            self._closed[member] = detail
            self._set(member, now + self._link_grace_s)

    def ends(self, member: MemberT, detail: str, at: float) -> None:
        """It has left, or its process has ended: it is suspected soon after `at`, whatever its link says."""
        self.watch(member, at)
        self.link_closed(member, detail, at)

    def confirm(self, member: MemberT, now: float) -> None:
        """Another member saw `member` fail, too. If its link is closed, it gets no more time to reconnect."""
        if member in self._closed:
            self._set(member, now)

    def forget(self, member: MemberT) -> None:
        self._deadline.pop(member, None)
        self._closed.pop(member, None)
        self._doubted.pop(member, None)

    def is_watched(self, member: MemberT) -> bool:
        return member in self._deadline

    def expire(self, now: float) -> list[Doubt[MemberT] | Suspicion[MemberT]]:
        """Returns members whose deadline has passed, each once. Suspected members are not watched any longer."""
        self._forgive_own_lateness(now)
        expired: list[Doubt[MemberT] | Suspicion[MemberT]] = []
        while self._heap and self._heap[0][0] <= now:
            _, _, member = heapq.heappop(self._heap)
            deadline = self._deadline.get(member)
            if deadline is None:
                continue
            is_quiet = member not in self._closed and member not in self._doubted
            if now >= deadline and is_quiet and self._ask_before_s:
                expired.append(Doubt(member))
                self._doubted[member] = None
                # all of it, however late this is: answers need it
                self._set(member, now + self._ask_before_s)
            elif now >= deadline:
                expired.append(self._suspicion(member))
                self.forget(member)
            else:
                self._push(member, deadline)
        return expired

    def next_deadline(self) -> float | None:
        while self._heap and self._deadline.get(self._heap[0][2]) is None:
            heapq.heappop(self._heap)
        self._wake_at = self._heap[0][0] if self._heap else None
        return self._wake_at

    def _suspicion(self, member: MemberT) -> Suspicion[MemberT]:
        if member in self._closed:
            return Suspicion(member, Cause.LINK_CLOSED, self._closed[member])
        return Suspicion(member, Cause.SILENT, f"nothing heard for {self._timeout_s:g} s")

    def _forgive_own_lateness(self, now: float) -> None:
        if self._wake_at is None or now - self._wake_at < LATENESS_MIN_S:
            return
        # And a moment more, to read what has arrived meanwhile: the earliest deadline plus the lateness is now.
        lateness = now - self._wake_at + LATENESS_MIN_S
        self._wake_at = None
        for member in self._deadline:
            self._set(member, self._deadline[member] + lateness)

    def _set(self, member: MemberT, deadline: float) -> None:
        self._deadline[member] = deadline
        self._push(member, deadline)

    def _push(self, member: MemberT, deadline: float) -> None:
        self._pushed += 1
        heapq.heappush(self._heap, (deadline, self._pushed, member))

"""Detects members or nodes that have been silent or disconnected for too long.

The lighthouse uses it to decide when a replica group or an agent counts as failed.

Two ideas are from HashiCorp's memberlist. A silent member is first *overdue*, and only later
*suspected*, which means that it is held to have failed. And if the detector itself runs late,
because its process was stopped or its loop was blocked, it first extends every deadline by that
delay.
"""

import heapq
from collections.abc import Hashable

import msgspec

from everstep.core.types import Cause, OrderedSet

# If `expire` is called this long after `next_deadline`, the detector itself counts as late.
LATENESS_MIN_S = 0.05


class SilenceWarning[MemberT: Hashable](msgspec.Struct, frozen=True):
    """This silent member is about to be suspected, unless `record_contact` is called first."""

    member: MemberT


class Suspicion[MemberT: Hashable](msgspec.Struct, frozen=True):
    """This member's deadline has passed, so it is held to have failed."""

    member: MemberT
    cause: Cause
    detail: str


class FailureDetector[MemberT: Hashable]:
    """Keeps one deadline for each member, and `expire` returns those that have passed.

    A member is suspected after `heartbeat_timeout_s` of silence, or `link_grace_s` after its link
    has closed, unless it has connected again. A silent member first yields a SilenceWarning,
    `ask_before_s` ahead of the timeout, so that the caller can check whether it is alive. With a
    timeout of 2 s and an `ask_before_s` of 0.5 s, the warning comes after 1.5 s and the Suspicion
    after 2 s. If `ask_before_s` is 0, there are no warnings.

    The deadlines are found through a heap. To stay O(1), `record_contact` leaves the heap alone,
    and `expire` corrects an outdated entry when it comes to the top.
    """

    def __init__(
        self, *, heartbeat_timeout_s: float, link_grace_s: float, ask_before_s: float = 0.0
    ) -> None:
        self._timeout_s = heartbeat_timeout_s
        self._link_grace_s = link_grace_s
        self._ask_before_s = ask_before_s
        # A silence of this length yields a SilenceWarning, or a Suspicion if there are no warnings.
        self._silence_s = heartbeat_timeout_s - ask_before_s
        self._deadlines: dict[MemberT, float] = {}
        # Only members whose links are closed have an entry.
        self._close_reasons: dict[MemberT, str] = {}
        self._overdue: OrderedSet[MemberT] = OrderedSet()
        # An entry is a deadline, a running number that breaks ties, and a member. The deadline may
        # be stale, and `_deadlines` has the true one.
        self._heap: list[tuple[float, int, MemberT]] = []
        self._push_count = 0
        # What `next_deadline` last returned. The caller should call `expire` at this time.
        self._wake_at: float | None = None

    def watch(self, member: MemberT, now: float) -> None:
        """Expect to hear from `member` from now on; its link is open."""
        self._close_reasons.pop(member, None)
        self._overdue.discard(member)
        self._set_deadline(member, now + self._silence_s)

    def record_contact(self, member: MemberT, now: float) -> None:
        """Note that something arrived on the member's open link.

        A member that is no longer watched, because it had timed out, is watched again.
        """
        if member not in self._deadlines:
            self.watch(member, now)
        elif member not in self._close_reasons:
            self._deadlines[member] = now + self._silence_s
            if self._overdue:  # saves a call in the usual case, when nobody is overdue
                self._overdue.discard(member)

    def is_overdue(self, member: MemberT) -> bool:
        return member in self._overdue

    def link_closed(self, member: MemberT, detail: str, now: float) -> None:
        """Give a watched member `link_grace_s` to reconnect. `detail` says why its link closed."""
        if member in self._deadlines:
            self._close_reasons[member] = detail
            self._set_deadline(member, now + self._link_grace_s)

    def expect_end(self, member: MemberT, detail: str, at: float) -> None:
        """Suspect the member `link_grace_s` after `at`, whatever arrives on its link.

        Call this for a member that has left, or whose process has ended.
        """
        # The member is treated as if its link closed at `at`. It must be watched first, because
        # `link_closed` ignores a member that is not.
        self.watch(member, at)
        self.link_closed(member, detail, at)

    def confirm(self, member: MemberT, now: float) -> None:
        """Note that another member saw `member` fail, too.

        If its link is closed, it gets no more time to connect again.
        """
        if member in self._close_reasons:
            self._set_deadline(member, now)

    def forget(self, member: MemberT) -> None:
        self._deadlines.pop(member, None)
        self._close_reasons.pop(member, None)
        self._overdue.discard(member)

    def is_watched(self, member: MemberT) -> bool:
        return member in self._deadlines

    def expire(self, now: float) -> list[SilenceWarning[MemberT] | Suspicion[MemberT]]:
        """Return the members whose deadline has passed, each once.

        A suspected member is not watched any longer.
        """
        self._extend_deadlines_if_paused(now)
        expired: list[SilenceWarning[MemberT] | Suspicion[MemberT]] = []
        while self._heap:
            earliest, _, member = self._heap[0]
            if earliest > now:
                break
            heapq.heappop(self._heap)
            deadline = self._deadlines.get(member)
            if deadline is None:
                continue
            is_open_and_trusted = member not in self._close_reasons and member not in self._overdue
            if now >= deadline and is_open_and_trusted and self._ask_before_s:
                expired.append(SilenceWarning(member))
                self._overdue.add(member)
                # The caller gets the full `ask_before_s` to ask, even if this warning comes late.
                self._set_deadline(member, now + self._ask_before_s)
            elif now >= deadline:
                expired.append(self._suspicion(member))
                self.forget(member)
            else:
                # The entry was stale: the deadline has been extended since it was pushed.
                self._push(member, deadline)
        return expired

    def next_deadline(self) -> float | None:
        """Return when to call `expire`. The time is remembered, to detect a late call."""
        self._wake_at = None
        while self._heap:
            earliest, _, member = self._heap[0]
            if member in self._deadlines:
                self._wake_at = earliest
                break
            heapq.heappop(self._heap)
        return self._wake_at

    def _suspicion(self, member: MemberT) -> Suspicion[MemberT]:
        if member in self._close_reasons:
            return Suspicion(member, Cause.LINK_CLOSED, self._close_reasons[member])
        return Suspicion(member, Cause.SILENT, f"no heartbeat received for {self._timeout_s:g} s")

    def _extend_deadlines_if_paused(self, now: float) -> None:
        """Extend every deadline by the time that this process itself has been paused.

        After a pause of 5 s, every member would seem to have been silent for that long, although
        its heartbeats only wait to be read.
        """
        if self._wake_at is None or now - self._wake_at < LATENESS_MIN_S:
            return
        # The extra LATENESS_MIN_S leaves time to read the messages that arrived meanwhile. Without
        # it, the earliest deadline would be extended exactly to now.
        lateness = now - self._wake_at + LATENESS_MIN_S
        self._wake_at = None
        for member in self._deadlines:
            self._set_deadline(member, self._deadlines[member] + lateness)

    def _set_deadline(self, member: MemberT, deadline: float) -> None:
        self._deadlines[member] = deadline
        self._push(member, deadline)

    def _push(self, member: MemberT, deadline: float) -> None:
        self._push_count += 1
        heapq.heappush(self._heap, (deadline, self._push_count, member))

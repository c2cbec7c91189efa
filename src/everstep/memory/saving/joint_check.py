"""Has all ranks check their weights at the same place, so that they can all raise there.

A save is checked in the background, while the training continues. In a *joint check*, the training
threads wait for the result instead. One comes a few steps after a save has found broken weights,
and one at the end of the loop.
"""

import concurrent.futures
import contextlib
import dataclasses
import threading
from collections.abc import Iterable

import msgspec

from everstep.memory.checks.health import Finding, HealthCheck, WeightReport
from everstep.memory.nodes.peers import Peers

# No loop has this many iterations.
_NEVER = 1 << 62


class CheckPoll(msgspec.Struct, frozen=True, array_like=True):
    """How far one rank is from a joint check, or how far several are."""

    have_all_reported: bool
    # The most iterations that a rank has begun, and the fewest after which one has left the loop.
    iterations: int
    left_after: int

    def merge(self, other: CheckPoll) -> CheckPoll:
        return CheckPoll(
            self.have_all_reported and other.have_all_reported,
            max(self.iterations, other.iterations),
            min(self.left_after, other.left_after),
        )


@dataclasses.dataclass(frozen=True)
class _Request:
    report: WeightReport
    # It is canceled if the other ranks will not come.
    result: concurrent.futures.Future[Finding | None]


class JointCheck:
    """Passes one rank's report to the background thread, and the result back.

    The training thread calls `request`, and counts `iterations`.
    """

    def __init__(self, peers: Peers, health: HealthCheck, changed: threading.Event) -> None:
        """The event wakes the background thread."""
        self._peers = peers
        self._health = health
        self._changed = changed
        # The iterations of an outermost loop over batches or steps. Their number may differ between
        # the ranks. Under DDP's `join()`, the others then need those that have left the loop.
        self.iterations = 0
        self._left_after = _NEVER
        self._request: _Request | None = None
        self._is_closed = False
        # All ranks have taken part in the latest check that this rank has asked for.
        self.have_all_come = False

    @property
    def is_requested(self) -> bool:
        return self._request is not None

    def request(self, step: int, waits: Iterable[float], *, is_at_end: bool) -> Finding | None:
        """Return what is broken on any rank or, if the others do not come, on this one.

        `waits` has the seconds to wait for them, in pieces.
        """
        request = _Request(self._health.report(step), concurrent.futures.Future())
        if is_at_end:
            self._left_after = self.iterations
        self.have_all_come = False
        self._request = request
        self._changed.set()
        with contextlib.suppress(concurrent.futures.CancelledError):
            for timeout_s in () if self._is_closed else waits:
                with contextlib.suppress(concurrent.futures.TimeoutError):
                    return request.result.result(timeout_s)
        return request.report.own_finding()

    def poll(self) -> CheckPoll:
        return CheckPoll(self.is_requested, self.iterations, self._left_after)

    def answer(self, poll: CheckPoll, *, is_over: bool) -> bool:
        """Make the check if all ranks have asked for it, and return whether it was made.

        `is_over` means that a rank has stopped saving.
        """
        if not poll.have_all_reported:
            if is_over or poll.iterations > poll.left_after:
                self._cancel()
            return False
        request, self._request = self._request, None
        assert request is not None
        # After a `break`, a script may continue with the same iterator.
        self._left_after = _NEVER
        self.have_all_come = True
        try:
            merged = self._peers.all_reduce(request.report, WeightReport.merge)
            request.result.set_result(self._health.evaluate(self._peers, merged, is_paused=True))
        finally:
            # This has an effect only if a connection has failed.
            request.result.cancel()
        return True

    def close(self) -> None:
        self._is_closed = True
        self._cancel()

    def _cancel(self) -> None:
        if (request := self._request) is not None:
            self._request = None
            request.result.cancel()

"""Finds hosts of other members that do not answer, while a collective takes long.

When a network path silently drops packets, TCP notices it only after a quarter of an hour. Until then the members at
its ends wait, and all others wait for them. The lighthouse cannot tell who is cut off, since all of them wait alike.
But a live host answers a connection attempt at once, whatever its processes do. So a waiting member tries to connect to
each peer.
"""

import asyncio
import dataclasses
import errno
import ipaddress
import socket
from collections.abc import Callable, Mapping

from everstep.core.types import QuorumId

LOOK_INTERVAL_S = 0.5
PROBE_S_MIN = 3.5  # the kernel sends the first packet again after 1 s and after 3
# with more peers, those at distances of a power of two: a ring's neighbours among them
PROBES_MAX = 64
SILENT = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)


@dataclasses.dataclass(frozen=True, kw_only=True)
class LongWait:
    """A collective that this process has been waiting in since `since`, and the peers' addresses by rank."""

    quorum_id: QuorumId
    since: float
    waited_s: float
    probe_after_s: float
    rank: int
    addresses: tuple[tuple[str, int], ...]


class PathWatch:
    """Checks the paths, on the link's loop, until that ends.

    `waits` returns the collective that this process waits in, if any. `report` gets the ranks whose hosts do not
    answer.
    """

    def __init__(
        self,
        waits: Callable[[], LongWait | None],
        report: Callable[[QuorumId, Mapping[int, str]], None],
    ) -> None:
        self._waits = waits
        self._report = report
        self._task: asyncio.Task[None] | None = None

    def attach(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self._run())

    async def _run(self) -> None:
        asked: LongWait | None = None  # the wait of the last probe
        while True:
            await asyncio.sleep(LOOK_INTERVAL_S)
            wait = self._waits()
            if wait is None:
                continue
            is_same = asked is not None and (asked.quorum_id, asked.since) == (
                wait.quorum_id,
                wait.since,
            )
            # Twice as late each time: a long reduction is not disturbed for nothing.
            due_s = 2 * asked.waited_s if is_same and asked is not None else wait.probe_after_s
            if wait.waited_s < due_s:
                continue
            asked = wait
            silent = await _silent_ranks(wait)
            wait = self._waits()
            if silent and wait is not None and wait.quorum_id == asked.quorum_id:
                took = f"after {wait.waited_s:.1f} s in a collective"
                details = {
                    rank: f"no answer from {wait.addresses[rank][0]}, {took}" for rank in silent
                }
                self._report(wait.quorum_id, details)


async def _silent_ranks(wait: LongWait) -> list[int]:
    asked = {
        rank: asyncio.ensure_future(_does_answer(*wait.addresses[rank]))
        for rank in _ranks_to_ask(wait.rank, len(wait.addresses))
    }
    await asyncio.wait(asked.values(), timeout=max(PROBE_S_MIN, wait.probe_after_s))
    silent = [rank for rank, answer in asked.items() if not answer.done() or not answer.result()]
    for answer in asked.values():
        answer.cancel()
    return silent


async def _does_answer(host: str, port: int) -> bool:
    """The host lives if it answers, also if it refuses the connection."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True  # looking a name up would block this thread
    with socket.socket(
        socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM
    ) as sock:
        sock.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
        except OSError as error:
            return error.errno not in SILENT
    return True


def _ranks_to_ask(rank: int, size: int) -> list[int]:
    if size <= PROBES_MAX:
        return [other for other in range(size) if other != rank]
    distances = [1 << k for k in range((size - 1).bit_length())]
    return sorted(
        {(rank + d) % size for d in distances} | {(rank - d) % size for d in distances} - {rank}
    )

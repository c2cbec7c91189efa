"""While a collective takes long, finds out which hosts of other replica groups are unreachable.

When a network path silently drops packets, TCP notices it only after a quarter of an hour. Until
then the two groups on that path wait, and all others wait for them. The lighthouse (the job's
coordinating server) sees every group waiting, and cannot tell which is cut off. But a reachable
host answers a try to connect at once, whatever its processes do. So a waiting group *probes*
each peer, by trying to open a TCP connection to it.
"""

import asyncio
import dataclasses
import errno
import ipaddress
import socket
from collections.abc import Callable, Mapping

from everstep.core.types import QuorumId

POLL_INTERVAL_S = 0.5
# The minimum timeout of a probe. The kernel retransmits a SYN after 1 s and after 3 s.
PROBE_TIMEOUT_MIN_S = 3.5
# With more groups than this, only the peers whose rank is 1, 2, 4, 8 and so on away from ours are
# probed, in both directions around the ring. That includes our two neighbours in a ring allreduce.
PROBES_MAX = 64
# A try to connect that fails with one of these errors has got no answer from the host.
NO_ANSWER_ERRNOS = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)


@dataclasses.dataclass(frozen=True, kw_only=True)
class LongWait:
    """A collective that this process has been waiting in since the time `since`."""

    quorum_id: QuorumId
    since: float
    waited_s: float
    # The first probe is due after a wait of this length. A host then gets as long to answer, but
    # at least PROBE_TIMEOUT_MIN_S.
    probe_after_s: float
    # The rank of this group in the quorum. In this file, each rank is a whole replica group.
    rank: int
    # The host and port of each group's store, by rank. This includes our own group.
    addresses: tuple[tuple[str, int], ...]


class PathWatch:
    """Probes the peers during long waits.

    It runs on the event loop of the connection to the lighthouse (client.py), until that loop ends.

    `waits` returns the collective that this process waits in, if any. `report` gets the quorum's
    id, and an error text for each rank whose host does not answer.
    """

    def __init__(
        self,
        waits: Callable[[], LongWait | None],
        report: Callable[[QuorumId, Mapping[int, str]], None],
    ) -> None:
        self._current_wait = waits
        self._report = report
        self._task: asyncio.Task[None] | None = None

    def attach(self, loop: asyncio.AbstractEventLoop) -> None:
        self._task = loop.create_task(self._run())

    async def _run(self) -> None:
        last_probed_wait: LongWait | None = None
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            wait = self._current_wait()
            if wait is None:
                continue
            due_after_s = wait.probe_after_s
            if last_probed_wait is not None and _is_same_collective(last_probed_wait, wait):
                # Probe again when the time waited has doubled, so a long reduction gets few probes.
                due_after_s = 2 * last_probed_wait.waited_s
            if wait.waited_s < due_after_s:
                continue
            last_probed_wait = wait
            silent = await _silent_ranks(wait)
            # The probes took time. Report only if this process is waiting now, in the same quorum.
            wait_now = self._current_wait()
            if silent and wait_now is not None and wait_now.quorum_id == wait.quorum_id:
                took = f"after {wait_now.waited_s:.1f} s in a collective"
                details = {}
                for rank in silent:
                    host, _ = wait_now.addresses[rank]
                    details[rank] = f"no answer from {host}, {took}"
                self._report(wait_now.quorum_id, details)


def _is_same_collective(one: LongWait, other: LongWait) -> bool:
    return one.quorum_id == other.quorum_id and one.since == other.since


async def _silent_ranks(wait: LongWait) -> list[int]:
    """Probe the peers all at once, and return the ranks whose hosts do not answer in time."""
    probes = {
        rank: asyncio.ensure_future(_probe(*wait.addresses[rank]))
        for rank in _ranks_to_probe(wait.rank, len(wait.addresses))
    }
    await asyncio.wait(probes.values(), timeout=max(PROBE_TIMEOUT_MIN_S, wait.probe_after_s))
    silent = [rank for rank, probe in probes.items() if not probe.done() or not probe.result()]
    for probe in probes.values():
        probe.cancel()
    return silent


async def _probe(host: str, port: int) -> bool:
    """Return whether the host answers. A refused connection counts as an answer."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        # A host name is not probed, since looking it up would block this thread. It counts as
        # answering, so that it is never reported.
        return True
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        try:
            await asyncio.get_running_loop().sock_connect(sock, (host, port))
        except OSError as error:
            return error.errno not in NO_ANSWER_ERRNOS
    return True


def _ranks_to_probe(rank: int, size: int) -> list[int]:
    """Return the peers that this rank probes, of `size` ranks in all. See PROBES_MAX."""
    if size <= PROBES_MAX:
        return [other for other in range(size) if other != rank]
    # These are the powers of two below `size`.
    distances = [2**exponent for exponent in range((size - 1).bit_length())]
    ahead = {(rank + distance) % size for distance in distances}
    behind = {(rank - distance) % size for distance in distances}
    return sorted((ahead | behind) - {rank})

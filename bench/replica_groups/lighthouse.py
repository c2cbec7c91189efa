"""The lighthouse under many members: real links, the server in a process on one core, members simulated in this one.

    python bench/replica_groups/lighthouse.py [--members 1000] [--failures 10] [--quiet-s 5] [--dashboards 0]
                               [--json]

Every failure closes one member's link (it connects again as a fresh process afterwards). Prints milliseconds (min /
median / max): the last Notice after the first, the last Grant after the last Ready; the server's CPU share for the
members' heartbeats alone, and its memory a member.
"""

import argparse
import asyncio
import datetime
import json
import os
import platform
import resource
import sys
import time
from pathlib import Path
from typing import Any

import aiohttp
import uvloop

from everstep.core.ledger import JobTime, Spent
from everstep.core.messages import (
    LOADING,
    MODEL,
    Activity,
    Grant,
    Heartbeat,
    Hello,
    Notice,
    Ready,
    Switch,
    Welcome,
)
from everstep.core.types import Lineage, MemberId, Phase, QuorumId, Report, initial_lineage
from everstep.link.discovery.local_lighthouses import token_for
from everstep.link.websocket import codec
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget, dial

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.counters import processor_s
from workers.figures import spread
from workers.job import Job

HEARTBEAT_S = 0.5
BEAT = Heartbeat(
    step=1000,
    activity=Activity.COMPUTING,
    steps=1000,
    computed_ms={LOADING: 100_000, MODEL: 900_000},
    spent=Spent(1_000_000, 100, 100, 100, 10_000),
    job_time=JobTime(1.8e9, 1.8e9 + 1010, 1000.0, 5.0, 5.0),
    saved_s_ago=60.0,
    loss=(1000, 2.5),
)


class Instants:
    """When the messages of one failure came and went."""

    def __init__(self) -> None:
        self.notices: list[float] = []
        self.readies: list[float] = []
        self.grants: list[float] = []


class Member:
    """Enough of a member to be believed: it says Hello, freezes, answers, takes the grant."""

    def __init__(self, name: str, bench: Bench) -> None:
        self.name = name
        self.bench = bench
        self.member = MemberId(name, 0)
        self.record_id = ""
        self.quorum_id: QuorumId | None = None
        self.lineage: Lineage | None = None
        self.websocket: Any = None

    async def connect(self, session: aiohttp.ClientSession, target: LinkTarget) -> None:
        self.websocket = await dial(session, target)
        hello = Hello(
            self.report(),
            nonce=f"{self.name}-{time.monotonic()}",
            expected_replicas=self.bench.count,
        )
        await self.websocket.send_bytes(codec.encode(hello))

    def report(self, is_unsettled: bool = False) -> Report:
        return Report(
            self.member,
            self.quorum_id,
            is_unsettled,
            self.lineage,
            0,
            Phase.RUNNING,
            vote=None,
            tag=None,
        )

    async def serve(self) -> None:
        async for frame in self.websocket:
            message = codec.decode_to_member(frame.data)
            match message:
                case Welcome():
                    self.member, self.record_id = message.member, message.record_id
                case Switch():
                    self.quorum_id = message.quorum_id
                    self.lineage = (
                        initial_lineage("bench")
                        if message.first_lineage is None
                        else message.first_lineage
                    )
                    self.bench.switched += 1
                case Notice(round):
                    await self.bench.all_notified(len(self.bench.members))
                    await self.websocket.send_bytes(
                        codec.encode(Ready(round, self.report(is_unsettled=True)))
                    )
                    self.bench.instants.readies.append(time.perf_counter())
                case Grant():
                    self.bench.instants.grants.append(time.perf_counter())
                    self.quorum_id = message.quorum_id
                case _:
                    pass


class Bench:
    def __init__(self, count: int) -> None:
        self.count = count
        self.switched = 0
        self.instants = Instants()
        self.members: list[Member] = []
        self._all_notified = asyncio.Event()

    async def all_notified(self, members: int) -> None:
        """Members answer when all have the notice: here one core does what each does on a host of its own."""
        self.instants.notices.append(time.perf_counter())
        if len(self.instants.notices) >= members:
            self._all_notified.set()
        await self._all_notified.wait()

    async def run(
        self, address: str, server: int, failures: int, quiet_s: float, dashboards: int = 0
    ) -> dict[str, Any]:
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        url = f"http://{address}"
        target = LinkTarget(url=url, credentials=Credentials(job_id="bench", token=token_for(url)))
        before = memory_of(server)
        async with aiohttp.ClientSession(
            connector=connector, timeout=aiohttp.ClientTimeout(total=None)
        ) as session:
            members = self.members = [Member(f"g{i}", self) for i in range(self.count)]
            joined_at = time.perf_counter()
            for start in range(0, self.count, 100):
                await asyncio.gather(
                    *(member.connect(session, target) for member in members[start : start + 100])
                )
            tasks = [asyncio.create_task(member.serve()) for member in members]
            await self._until(lambda: self.switched >= self.count)
            found: dict[str, Any] = {
                "members": self.count,
                "first_quorum_s": round(time.perf_counter() - joined_at, 3),
            }
            found["memory_kb_a_member"] = round((memory_of(server) - before) / 1024 / self.count, 1)
            beats = asyncio.create_task(self._beat(members))
            tasks += [asyncio.create_task(self._watch(session, address)) for _ in range(dashboards)]
            await asyncio.sleep(1.0)
            cpu, began_at = processor_s(server), time.perf_counter()
            await asyncio.sleep(quiet_s)
            share = (processor_s(server) - cpu) / (time.perf_counter() - began_at)
            found["heartbeat_cpu_percent"] = round(100 * share, 1)
            notified, granted = [], []
            for _ in range(failures):
                victim = members.pop()
                self.instants = Instants()
                self._all_notified.clear()
                failed_at = time.perf_counter()
                victim.websocket._response.connection.transport.abort()
                await self._until(lambda: len(self.instants.grants) >= len(members))
                notified.append((max(self.instants.notices) - min(self.instants.notices)) * 1e3)
                granted.append((max(self.instants.grants) - max(self.instants.readies)) * 1e3)
                found.setdefault("failure_to_last_grant_ms", []).append(
                    (max(self.instants.grants) - failed_at) * 1e3
                )
            beats.cancel()
            for member in members:
                member.websocket._response.connection.transport.abort()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, beats, return_exceptions=True)
        found["notice_spread_ms"] = spread(notified)
        found["last_ready_to_last_grant_ms"] = spread(granted)
        found["failure_to_last_grant_ms"] = spread(found["failure_to_last_grant_ms"])
        return found

    async def _beat(self, members: list[Member]) -> None:
        """Spread over the interval, as members that started at different times are."""
        frame = codec.encode(BEAT)
        while True:
            slots = 20
            for slot in range(slots):
                for member in members[slot::slots]:
                    await member.websocket.send_bytes(frame)
                await asyncio.sleep(HEARTBEAT_S / slots)

    async def _watch(self, session: aiohttp.ClientSession, address: str) -> None:
        """As an open dashboard does."""
        async with session.get(f"http://{address}/api/v1/watch?job=bench") as response:
            response.raise_for_status()
            async for _ in response.content.iter_any():
                pass

    async def _until(self, is_done: Any) -> None:
        deadline = time.monotonic() + 60
        while not is_done():
            if time.monotonic() > deadline:
                raise TimeoutError("the lighthouse did not answer within 60 s")
            await asyncio.sleep(0.001)


def memory_of(pid: int) -> int:
    with open(f"/proc/{pid}/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--failures", type=int, default=10)
    parser.add_argument(
        "--quiet-s", type=float, default=5.0, help="how long only heartbeats are measured"
    )
    parser.add_argument(
        "--dashboards", type=int, default=0, help="dashboards that are open meanwhile"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (min(hard, max(soft, options.members * 2 + 100)), hard)
    )
    cores = sorted(os.sched_getaffinity(0))
    with Job() as job:
        # The lighthouse inherits the first core, and the members get the others.
        os.sched_setaffinity(0, cores[:1])
        address, pid = job.start_lighthouse_process("--heartbeat-timeout", "10")
        os.sched_setaffinity(0, cores[1:] or cores)
        bench = Bench(options.members)
        found = uvloop.run(
            bench.run(address, pid, options.failures, options.quiet_s, options.dashboards)
        )
    if options.json:
        print(json.dumps({"benchmark": "lighthouse"} | found))
        return
    print(
        f"{datetime.date.today()}, {platform.machine()}, {os.cpu_count()} cores; {' '.join(sys.argv)}"
    )
    for name, value in found.items():
        text = " / ".join(map(str, value)) if isinstance(value, list) else value
        print(f"{name:>32}  {text}")


if __name__ == "__main__":
    main()

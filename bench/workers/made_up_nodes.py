"""The made-up jobs of scale.py: nodes that do all that a lighthouse and the stores see of a rebuild.

A node has one link for its group and one for its agent. Its names and addresses are as long as a
cluster's, but nobody connects to those addresses. It sends no heartbeats; lighthouse.py measures
those. The lighthouse has a process of its own, and all stores share another.
"""

import asyncio
import secrets
import signal
from typing import Any

import aiohttp
import msgspec

from everstep.core.messages import (
    Adopted,
    Failed,
    Grant,
    Hello,
    Notice,
    Proposal,
    Ready,
    Switch,
    Welcome,
)
from everstep.core.rendezvous.node_messages import (
    Incident,
    NodeHello,
    NodeSpec,
    WorkersFailed,
    WorkersRunning,
)
from everstep.core.types import Lineage, MemberId, Phase, QuorumId, Report, host_and_port
from everstep.link.websocket import codec
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget, dial
from everstep.net.call import Call, wait_for
from everstep.net.peer_auth import PeerCredentials
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.store import PURPOSE, HostedStore, StoreClient
from everstep.replica_groups.collectives.wires import VotePort, Wires
from workers.counters import processor_s, sent_and_received
from workers.job import Job, report
from workers.lighthouse_process import start_patient_lighthouse

DEADLINE_S = 120.0
# Real ranks all call at once. One process plays them here, so it keeps this many calls under way.
CALLS_AT_ONCE = 32


def host_of(node: int) -> str:
    return f"127.10.{node // 250}.{node % 250 + 1}"


class Node:
    """One life of a node, as the lighthouse sees it."""

    def __init__(self, number: int, ranks: int) -> None:
        self.number = number
        self.workers = tuple(f"{secrets.token_hex(8)}:{100_000 + rank}" for rank in range(ranks))
        self.member = MemberId(str(number), 0)
        self.quorum_id: QuorumId | None = None
        self.lineage: Lineage | None = None
        self.links: dict[str, Any] = {}

    async def join(self, session: aiohttp.ClientSession, lighthouse: str, nodes: int) -> None:
        for role in ("node", "member"):
            credentials = Credentials(job_id="scale", role=role)
            target = LinkTarget(url=f"http://{lighthouse}", credentials=credentials)
            self.links[role] = await dial(session, target)
        host = host_of(self.number)
        nonce = secrets.token_hex(8)
        spec = NodeSpec(node_id=host, nonce=nonce, is_of_replica_group=True)
        await self.send(NodeHello(group=str(self.number), node=spec), "node")
        await self.send(WorkersRunning(self.workers), "node")
        urls = tuple(f"http://{host}:{40_001 + rank}" for rank in range(len(self.workers)))
        hello = Hello(
            self.report(),
            nonce,
            store=f"{host}:40000",
            recovery=urls[0],
            expected_replicas=nodes,
            workers=self.workers,
            serves_at=urls,
        )
        await self.send(hello)
        self.member = (await self.receive(Welcome)).member

    def report(self) -> Report:
        is_unsettled = self.quorum_id is not None
        return Report(
            self.member, self.quorum_id, is_unsettled, self.lineage, 0, Phase.RUNNING, None, None
        )

    async def send(self, message: codec.LinkMessage, role: str = "member") -> None:
        await self.links[role].send_bytes(codec.encode(message))

    async def receive(self, kind: type, role: str = "member") -> Any:
        """Return the next message of this kind."""
        decode = codec.decode_to_member if role == "member" else codec.decode_to_node
        while True:
            message = decode(await self.links[role].receive_bytes(timeout=DEADLINE_S))
            if isinstance(message, kind):
                return message

    def link_bytes(self) -> int:
        sockets = [link.get_extra_info("socket") for link in self.links.values()]
        return sum(sum(sent_and_received(sock)) for sock in sockets)

    async def close(self) -> None:
        for link in self.links.values():
            await link.close()


class Fleet:
    """Takes the nodes through the events that change a quorum."""

    def __init__(
        self, session: aiohttp.ClientSession, lighthouse: str, size: int, ranks: int
    ) -> None:
        self._session = session
        self._lighthouse = lighthouse
        self._ranks = ranks
        self.nodes = [Node(number, ranks) for number in range(size)]
        self._bytes_of_dead = 0

    def link_bytes(self) -> int:
        return self._bytes_of_dead + sum(node.link_bytes() for node in self.nodes)

    async def start(self) -> None:
        for node in self.nodes:
            await node.join(self._session, self._lighthouse, len(self.nodes))
        for node in self.nodes:
            switch = await node.receive(Switch)
            node.quorum_id = switch.quorum_id
            node.lineage = switch.first_lineage

    async def lose_node(self) -> None:
        victim = self.nodes.pop()
        name = victim.member.replica_id
        failure = WorkersFailed(group=name, what=f"group {name} died (SIGKILL)", then="it restarts")
        await victim.send(failure, "node")
        self._bytes_of_dead += victim.link_bytes()
        await victim.close()
        for node in self.nodes:
            assert node.quorum_id is not None
            await node.send(Failed(node.quorum_id, victim.member, "it closed its connection"))
        for node in self.nodes:
            await node.send(Ready((await node.receive(Notice)).round, node.report()))
        for node in self.nodes:
            node.quorum_id = (await node.receive(Grant)).quorum_id
            await node.receive(Incident, "node")

    async def rejoin_node(self) -> None:
        joiner = Node(len(self.nodes), self._ranks)
        await joiner.join(self._session, self._lighthouse, len(self.nodes) + 1)
        for node in self.nodes:
            proposal = await node.receive(Proposal)
            await node.send(Adopted(proposal.quorum_id, has_joiners=True))
        await joiner.receive(Switch)
        self.nodes.append(joiner)


def host_stores(count: int) -> None:
    stores = [HostedStore() for _ in range(count)]
    report("listening", addresses=[store.address for store in stores])
    signal.pause()


def meet(store: str, quorum_id: QuorumId, size: int) -> int:
    """Do in the store what one rank of every node does to build its group. Return the bytes."""
    places = [Membership(quorum_id=quorum_id, rank=rank, size=size) for rank in range(size)]
    wanted = [Wires(place).called_ranks for place in places]
    prefix = places[0].key_prefix
    key = f"{prefix}members"
    credentials = PeerCredentials(secret=b"", purpose=PURPOSE, about=prefix.encode())
    sockets = []
    for first in range(0, size, CALLS_AT_ONCE):
        calls = [
            Call(host_and_port(store), credentials) for _ in range(min(CALLS_AT_ONCE, size - first))
        ]
        waiting = calls
        while waiting := [call for call in waiting if not call.advance()]:
            wait_for(waiting, 0.01)
        sockets += [call.sock for call in calls]
    clients = list(map(StoreClient, sockets))
    for rank, client in enumerate(clients):
        port = msgspec.msgpack.encode(VotePort(host_of(rank), 40_000, secrets.token_bytes(16)))
        client.bring(key, rank, size, port, DEADLINE_S, wanted=wanted[rank])
    for rank, client in enumerate(clients):
        client.take(key, size, DEADLINE_S, wanted=wanted[rank])
    total = sum(sum(sent_and_received(sock)) for sock in sockets)
    for client in clients:
        client.close()
    return total


async def run(
    size: int, address: str, pid: int, stores: list[str], stores_pid: int
) -> list[dict[str, Any]]:
    rows = []
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        fleet = Fleet(session, address, size, len(stores))
        events = {"start": fleet.start, "failure": fleet.lose_node, "return": fleet.rejoin_node}
        for seq, (name, happen) in enumerate(events.items()):
            bytes_before = fleet.link_bytes()
            lighthouse_before_s = processor_s(pid)
            stores_before_s = processor_s(stores_pid)
            await happen()
            store_bytes = sum(meet(it, QuorumId(1, seq), len(fleet.nodes)) for it in stores)
            # The last store has yet to close its connections.
            await asyncio.sleep(0.2)
            rows.append(
                {
                    "nodes": size,
                    "event": name,
                    "lighthouse_mb": round((fleet.link_bytes() - bytes_before) / 1e6, 2),
                    "lighthouse_s": round(processor_s(pid) - lighthouse_before_s, 2),
                    "stores_mb": round(store_bytes / 1e6, 2),
                    "stores_s": round(processor_s(stores_pid) - stores_before_s, 2),
                }
            )
    return rows


def measure(nodes: int, ranks: int) -> list[dict[str, Any]]:
    with Job() as job:
        # Each rank of a group meets its peers in another member's store (`Quorum.store_for`).
        host = job.call("the stores", host_stores, ranks, method="fork")
        stores = job.next_report(host)["addresses"]
        address, pid = start_patient_lighthouse(job)
        return asyncio.run(run(nodes, address, pid, stores, host.pid))

"""An agent of one's own uses `NodeClient`."""

import datetime
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import TCPStore

import everstep as es
from everstep.core.rendezvous.node_messages import KillWorker, NodeSpec
from everstep.core.types import worker_name
from everstep.link.node import NodeClient
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings

DEADLINE_S = 120.0


@pytest.fixture
def nodes() -> Iterator[list[NodeClient]]:
    with es.Lighthouse.in_thread(LighthouseSettings(port=0, node_timeout_s=60.0)) as lighthouse:
        target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="j", role="node"))
        specs = [NodeSpec(node_id=name, nonce=name, min_nodes=2, max_nodes=2) for name in "ab"]
        with NodeClient(target, "", specs[0]) as one, NodeClient(target, "", specs[1]) as other:
            yield [one, other]


def test_nodes_share_a_store_close_their_round_and_meet_again(nodes: list[NodeClient]) -> None:
    timeout = datetime.timedelta(seconds=DEADLINE_S)
    server = TCPStore("127.0.0.1", 0, is_master=True, timeout=timeout, wait_for_workers=False)

    def meet() -> list:
        with ThreadPoolExecutor(2) as threads:
            joining = [
                threads.submit(n.next_round, lambda: f"127.0.0.1:{server.port}") for n in nodes
            ]
            return [one.result(DEADLINE_S) for one in joining]

    first = meet()
    nodes[0].store(first[0]).set("key", "value")
    assert nodes[1].store(first[1]).get("key") == b"value"
    assert nodes[0].leave_round("again")
    assert nodes[1].wait_changed(lambda node: node.needs_new_round, DEADLINE_S)
    second = meet()
    assert second[0].round > first[0].round
    assert not nodes[1].store(second[1]).check(["key"])
    assert nodes[0].close("done", DEADLINE_S)
    assert nodes[0].closed.reason == "node a: done"


def test_a_worker_that_was_started_with_its_pid_is_called_by_its_token(
    nodes: list[NodeClient],
) -> None:
    node, killed = nodes[0], []
    node.on_fence = killed.append
    node.worker_started("token", 42)
    node.on_message(KillWorker(worker_name("token", 42)))
    node.worker_ended("token", "SIGKILL")
    node.on_message(KillWorker(worker_name("token", 42)))
    assert killed == ["token", worker_name("token", 42)]

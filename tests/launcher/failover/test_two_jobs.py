"""Agents without workers, of jobs that share a token and an id. Each has a loopback address."""

import contextlib
import socket

import pytest

from everstep.core.failover.cluster_inputs import ClusterConfig
from everstep.core.failover.messages import Peer
from everstep.launcher.hosting import embedded
from everstep.lighthouse.failover import FailoverNode, new_agent_id
from tests.launcher.config.typed import TOKEN, settings
from tests.launcher.failover.local_agents import DEADLINE_S
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


@pytest.fixture
def port():
    with reserved_port() as number:
        yield number


@contextlib.contextmanager
def agent(host, port, endpoints, *, bootstraps=False, remembered=()):
    address = f"{host}:{port}"
    config = ClusterConfig(
        me=Peer(new_agent_id(), address),
        endpoints=tuple(f"{each}:{port}" for each in endpoints),
        remembered=tuple(f"{each}:{port}" for each in remembered),
        bootstrap_after_s=0.0 if bootstraps else None,
    )
    job = settings(f"--nnodes 3 --failover --rdzv-backend c10d --rdzv-endpoint {address} x", TOKEN)
    target = embedded.target_of(job, f"http://{address}")
    with socket.create_server((host, port)) as listener:
        listener.setblocking(False)
        node = FailoverNode(config, listener, target, embedded.lighthouse_settings(job))
        with node.running():
            yield node


def cluster_of(node):
    wait_until(lambda: node.cluster_view().leader is not None, DEADLINE_S)
    return node.cluster_view().cluster


def test_a_job_begins_beside_another_that_runs_where_it_remembers_a_voter(port):
    with agent("127.0.0.2", port, ["127.0.0.2"], bootstraps=True) as other:
        cluster_of(other)
        with agent(
            "127.0.0.1", port, ["127.0.0.1"], bootstraps=True, remembered=["127.0.0.2"]
        ) as own:
            assert cluster_of(own) != cluster_of(other)
            reason = own.cluster_view().reasons[f"127.0.0.2:{port}"]
            assert reason.endswith(f"a job with --rdzv-endpoint 127.0.0.2:{port}")


def test_a_node_finds_its_job_by_another_name_of_the_endpoint_though_nobody_listens_there(port):
    with contextlib.ExitStack() as stack:
        with agent("127.0.0.1", port, ["127.0.0.1"], bootstraps=True) as first:
            second = stack.enter_context(agent("127.0.0.2", port, ["127.0.0.1"]))
            stack.enter_context(agent("127.0.0.3", port, ["127.0.0.1"]))
            cluster = cluster_of(first)
            wait_until(lambda: len(second.cluster_view().voters) == 3, DEADLINE_S)
        with agent("127.0.0.4", port, ["localhost"], remembered=["127.0.0.2"]) as late:
            assert cluster_of(late) == cluster

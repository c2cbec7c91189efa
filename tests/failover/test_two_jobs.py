"""Agents without workers, of jobs that share a token and an id. Each has a loopback address."""

import contextlib
import socket

import pytest

from everstep.core.failover.council_inputs import CouncilConfig
from everstep.core.failover.letters import Peer
from everstep.launcher.hosting import embedded
from everstep.lighthouse.failover import FailoverNode, new_agent_id
from tests.failover.test_doors import DEADLINE_S
from tests.launcher.typed import TOKEN, settings
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


@pytest.fixture
def port():
    with reserved_port() as number:
        yield number


@contextlib.contextmanager
def agent(host, port, endpoints, *, founds=False, remembered=()):
    address = f"{host}:{port}"
    config = CouncilConfig(
        me=Peer(new_agent_id(), address),
        endpoints=tuple(f"{each}:{port}" for each in endpoints),
        remembered=tuple(f"{each}:{port}" for each in remembered),
        founds_after_s=0.0 if founds else None,
    )
    job = settings(f"--nnodes 3 --failover --rdzv-backend c10d --rdzv-endpoint {address} x", TOKEN)
    target = embedded.target_of(job, f"http://{address}")
    with socket.create_server((host, port)) as listener:
        listener.setblocking(False)
        node = FailoverNode(config, listener, target, embedded.lighthouse_settings(job))
        with node.running():
            yield node


def council_of(node):
    wait_until(lambda: node.standing().leader is not None, DEADLINE_S)
    return node.standing().council


def test_a_job_begins_beside_another_that_runs_where_it_remembers_a_voter(port):
    with agent("127.0.0.2", port, ["127.0.0.2"], founds=True) as other:
        council_of(other)
        with agent("127.0.0.1", port, ["127.0.0.1"], founds=True, remembered=["127.0.0.2"]) as own:
            assert council_of(own) != council_of(other)
            reason = own.standing().reasons[f"127.0.0.2:{port}"]
            assert reason.endswith(f"a job with --rdzv-endpoint 127.0.0.2:{port}")


def test_a_node_finds_its_job_by_another_name_of_the_endpoint_though_nobody_listens_there(port):
    with contextlib.ExitStack() as stack:
        with agent("127.0.0.1", port, ["127.0.0.1"], founds=True) as first:
            second = stack.enter_context(agent("127.0.0.2", port, ["127.0.0.1"]))
            stack.enter_context(agent("127.0.0.3", port, ["127.0.0.1"]))
            council = council_of(first)
            wait_until(lambda: len(second.standing().voters) == 3, DEADLINE_S)
        with agent("127.0.0.4", port, ["localhost"], remembered=["127.0.0.2"]) as late:
            assert council_of(late) == council

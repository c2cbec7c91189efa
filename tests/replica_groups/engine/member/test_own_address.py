"""Where a worker listens, and how many connections it may have."""

import logging
import resource

import pytest

import everstep as es
from everstep.logs import JobLog
from everstep.net.sockets import ends_of, find_sockets, open_sockets
from everstep.replica_groups.engine.member.own_address import OwnAddresses, choose_addresses
from everstep.settings.config import manager_settings
from tests.support.namespaces import Hosts, inside, why_not

TOKEN = "the token of this test"


@pytest.fixture
def eth0():
    """Run the test on a host of its own, and return the address of its second interface."""
    if why_not():
        pytest.skip(why_not())
    with Hosts(["node"]) as hosts, inside(hosts.file("node")):
        yield hosts.address("node")


@pytest.mark.parametrize("host", [None, "127.0.0.1"])
def test_a_worker_listens_on_gloos_interface_unless_it_is_given_a_host(
    eth0, monkeypatch, caplog, host
):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "eth0")
    monkeypatch.setenv("EVERSTEP_TOKEN", TOKEN)
    caplog.set_level(logging.INFO, "everstep")
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0, token=TOKEN.encode())) as lighthouse:
        before = open_sockets()
        with es.Manager(lighthouse=lighthouse.address, replica_group_id=0, host=host):
            listeners = find_sockets(lambda ends: ends.is_listening, open_sockets() - before)
            assert {ends_of(it).local[0] for it in listeners} == {host or eth0}
    assert f"the state use {'lo' if host else 'eth0'} ({host or eth0}, by " in caplog.text


@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_the_state_follows_nccls_interface_only_on_gpus(eth0, backend):
    environ = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "eth", "EVERSTEP_TOKEN": TOKEN}
    settings = manager_settings(backend=backend, environ=environ)
    log = JobLog(logging.getLogger("everstep"), lambda: ("job", "0", 0, 0))
    state = eth0 if backend == "nccl" else "127.0.0.1"
    assert choose_addresses(settings, None, log) == OwnAddresses("127.0.0.1", state)


def test_a_worker_and_a_programs_lighthouse_raise_their_limit_of_descriptors():
    limits = _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard))
        with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as lighthouse:
            assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 1000
            resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard))
            with es.Manager(lighthouse=lighthouse.address, replica_group_id=0):
                assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 1000
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

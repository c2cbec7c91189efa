"""GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME choose among a machine's networks."""

import pytest

from everstep.settings.networks import GLOO_INTERFACE, NCCL_INTERFACE, Networks

INTERFACES = {
    "127.0.0.1": "lo",
    "10.0.0.9": "eth0",
    "10.0.0.1": "eth0",
    "10.1.0.1": "ib10",
    "10.2.0.1": "ib1",
    "fd00::1": "ib1",
}


def chosen(variable, value, default="10.0.0.1", has_token=True, **more):
    networks = Networks(INTERFACES, {variable: value, **more}, has_token)
    return networks.chosen_by(variable, networks.at(default, "the default"))


@pytest.mark.parametrize(
    ("variable", "value", "address"),
    [
        (GLOO_INTERFACE, "", "10.0.0.1"),
        (GLOO_INTERFACE, "eth0", "10.0.0.1"),
        (GLOO_INTERFACE, "ib1,eth0", "10.2.0.1"),
        (NCCL_INTERFACE, "ib1", "10.1.0.1"),
        (NCCL_INTERFACE, "=ib1", "10.2.0.1"),
        (NCCL_INTERFACE, "ib,eth", "10.0.0.1"),
        (NCCL_INTERFACE, "^eth,docker", "10.1.0.1"),
        (NCCL_INTERFACE, "^=eth0,ib10,ib", "10.2.0.1"),
    ],
)
def test_each_variable_has_the_syntax_of_its_library(variable, value, address):
    network = chosen(variable, value)
    assert (network.address, network.warning) == (address, "")


def test_nccls_address_family_is_heeded():
    assert chosen(NCCL_INTERFACE, "ib", NCCL_SOCKET_FAMILY="AF_INET6").address == "fd00::1"


@pytest.mark.parametrize("value", ["ib", "lo", ","])
def test_an_interface_that_peers_cannot_reach_leaves_the_default_with_a_warning(value):
    network = chosen(GLOO_INTERFACE, value)
    assert network.address == "10.0.0.1"
    assert f"GLOO_SOCKET_IFNAME={value} " in network.warning
    assert "lo, eth0, ib10, ib1" in network.warning


@pytest.mark.parametrize(("has_token", "address"), [(False, "127.0.0.1"), (True, "10.2.0.1")])
def test_only_a_job_with_a_token_leaves_loopback(has_token, address):
    assert chosen(GLOO_INTERFACE, "ib1", "127.0.0.1", has_token).address == address

"""A client that knows several lighthouses: one of them leads, the others refuse connections."""

import pytest

from everstep.core.types import RefusalCode
from everstep.errors import ConfigError, LighthouseRefused
from everstep.lighthouse.etcd_client import Etcd
from tests.link.parties import Party, serving
from tests.support.relay import Relay

NOBODY = "http://127.0.0.1:1"


def test_it_finds_the_one_that_leads_and_the_next_one_after_it() -> None:
    with serving() as next_one:
        with serving() as leader, Relay(leader.url.removeprefix("http://")) as first:
            with Party(f"{NOBODY},http://{first.address},{NOBODY}") as party:
                party.events.expect("open")
                first.point_at(next_one.url.removeprefix("http://"))
                party.events.expect("close")
                party.events.expect("open")
                next_one.events.expect("opened")


def test_two_that_do_not_know_of_each_other_are_a_mistake_that_is_told() -> None:
    """Half of the groups would train apart from the others."""
    with serving() as one, serving() as two, Party(f"{one.url},{two.url}") as party:
        error = party.events.expect("failed").value
    assert isinstance(error, LighthouseRefused)
    assert error.code is RefusalCode.BAD_CONFIG
    assert "start them with one --state" in str(error)


@pytest.mark.parametrize(
    "url",
    [
        "etcd://",
        "http://h:1/x",
        "etcd://h:port/x",
        "etcd://a,,b/x",
        "etcd://u:p@h/x",
        "etcd://h/x?user=me",
    ],
)
def test_a_state_that_is_no_address_of_etcd_is_refused_with_what_to_give(url: str) -> None:
    with pytest.raises(ConfigError, match="give etcd://HOST:PORT/PREFIX"):
        Etcd(url)


def test_an_address_of_etcd_names_its_members_and_a_place_in_it() -> None:
    etcd = Etcd("etcd://a,b:1234,[::1]:2/clusters/one/")
    assert (etcd.prefix, etcd.where) == ("clusters/one", "a,b:1234,[::1]:2")
    assert Etcd("etcd://a").prefix == "everstep"

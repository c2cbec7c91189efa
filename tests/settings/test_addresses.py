"""A request goes only to an address that somebody wrote. These tests read; they send nothing."""

import pytest

from everstep.commands import lighthouse_options
from everstep.errors import ConfigError
from everstep.lighthouse.etcd_client import Etcd
from everstep.settings.config import LighthouseSettings, manager_settings
from everstep.settings.hosts import lighthouse_url
from tests.launcher.config.typed import TOKEN, settings

# The resolver would make another host of each, or look up a word that is no host's name.
NO_HOSTS = [
    "29777",
    "\uff12\uff19\uff17\uff17\uff17",
    "0x7451",
    "10.1",
    "192.168.1",
    "192.168.001.010",
    "10.0.0.1.29520",
    "None",
    "null",
    "$MASTER",
    "node[01-04]",
    "a..b",
]


@pytest.mark.parametrize(
    ("written", "url"),
    [
        ("29777", "http://127.0.0.1:29777"),
        (' "29777"\r', "http://127.0.0.1:29777"),
        ("\uff12\uff19\uff17\uff17\uff17", "http://127.0.0.1:29777"),
        ("29520, 29521", "http://127.0.0.1:29520,http://127.0.0.1:29521"),
        ("\ufeff'LOCALHOST:1'", "http://localhost:1"),
        ("HTTPS://Node1/Prefix/", "https://node1/Prefix"),
        ('"a:1","b:2",', "http://a:1,http://b:2"),
        ("[::1]", "http://[::1]:29520"),
        ("::1", "http://[::1]:29520"),
        ("127.1:5", "http://127.0.0.1:5"),
        ("10.0.0.001:5", "http://10.0.0.1:5"),
        ("my_node.cluster.local.:5", "http://my_node.cluster.local.:5"),
        ("123456789012:5", "http://123456789012:5"),
        ("https://proxy/jobs/7", "https://proxy/jobs/7"),
    ],
)
def test_an_address_means_what_its_writer_meant_also_when_it_is_read_again(
    written: str, url: str
) -> None:
    assert lighthouse_url(written) == url
    assert lighthouse_url(url) == url
    environ = {"EVERSTEP_LIGHTHOUSE": written, "REPLICA_GROUP_ID": "0"}
    assert manager_settings(environ=environ).lighthouse == url
    assert settings("x.py", environ).endpoints.lighthouse == url


@pytest.mark.parametrize(
    ("written", "advice"),
    [
        ("http://29777", "on this machine it is http://127.0.0.1:29777"),
        (":29777", "on this machine it is 127.0.0.1:29777"),
        ("node1:29520,29521", "write the host before 29521"),
        ("99999", "a port is a number up to 65535"),
        ("0", "not 0"),
        ("http:/node1:1", "must begin with http://"),
        ("http//node1:1", "must begin with http://"),
        ("fd00::1:8080", "needs brackets"),
        ("None", "omit it"),
    ],
)
def test_an_ambiguous_address_is_refused_with_what_to_write(written: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        lighthouse_url(written)


@pytest.mark.parametrize("host", NO_HOSTS)
def test_no_setting_takes_for_a_host_what_is_none(host: str) -> None:
    for option in (
        f"--lighthouse '{host}:1'",
        f"--lighthouse 'https://{host}'",
        f"--rdzv-backend c10d --rdzv-endpoint '{host}:1'",
        f"--master-addr '{host}'",
        f"--lighthouse here --local-addr '{host}'",
    ):
        with pytest.raises(ConfigError, match=option.split()[-2]):
            settings(f"--nnodes 2 {option} x.py", TOKEN)
    with pytest.raises(ConfigError, match="bind"):
        LighthouseSettings(bind=host, token=b"a token of a job")
    with pytest.raises(ConfigError, match="--state"):
        Etcd(f"etcd://{host}:2379/everstep")


def test_a_number_alone_is_a_port_of_this_machine_wherever_an_address_is_asked_for() -> None:
    endpoints = settings("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint 29777 x.py").endpoints
    assert (endpoints.lighthouse, endpoints.hosts_lighthouse) == ("http://127.0.0.1:29777", True)
    assert manager_settings(lighthouse=29777, replica_group_id=0, environ={}).lighthouse == (
        "http://127.0.0.1:29777"
    )
    assert Etcd("etcd://2379/everstep")._members == [("127.0.0.1", 2379)]
    assert lighthouse_options._where_to_listen("29777", None) == {
        "bind": "127.0.0.1",
        "port": 29777,
    }


def test_bind_may_name_the_port_too_but_not_another_one() -> None:
    assert lighthouse_options._where_to_listen("[::]:29510", None) == {"bind": "::", "port": 29510}
    with pytest.raises(ConfigError, match="specify different ports"):
        lighthouse_options._where_to_listen("localhost:1", 2)


@pytest.mark.parametrize(
    ("written", "bind"),
    [("LOCALHOST", "localhost"), ("[::1]", "::1"), ('"127.0.0.1" ', "127.0.0.1")],
)
def test_loopback_needs_no_token_however_it_is_spelled(written: str, bind: str) -> None:
    assert LighthouseSettings(bind=written).bind == bind


@pytest.mark.parametrize("written", ["http://me:secret@node1:1", "ftp://node1/jobs/a#key=secret"])
def test_an_error_does_not_show_a_password_or_a_key(written: str) -> None:
    with pytest.raises(ConfigError, match="node1") as caught:
        lighthouse_url(written)
    assert "secret" not in str(caught.value)

"""Three agents' parts in a failover, in this process and on loopback, without workers.

A busy machine may cause an election at any time, so the tests only wait for what must come.
"""

import contextlib
import re
import socket
import urllib.error
import urllib.request

import pytest

from everstep.core.types import host_and_port
from everstep.errors import ConfigError, LighthouseRefused
from everstep.launcher.hosting.embedded import target_of
from everstep.launcher.hosting.failover import access_to_lighthouse
from everstep.lighthouse.app import Lighthouse
from everstep.link import subscribe
from everstep.link.api.http_requests import connect, request
from everstep.link.discovery import known_nodes, local_lighthouses
from everstep.link.operate import ask
from everstep.settings.config import LighthouseSettings
from tests.launcher.config.typed import TOKEN, settings
from tests.launcher.failover.local_agents import DEADLINE_S, SECRET, agents, party
from tests.support.waiting import wait_until

__all__ = ["agents"]


def test_every_proxy_leads_to_the_lighthouse_before_and_after_its_agent_has_ended(agents):
    first, second, third = agents.start(), agents.start(), agents.start()
    with party(first.url) as outsider, party(f"{second.url},{third.url}") as of_two:
        of_two.events.expect("open")
        for asked in (first, second, third):
            agents.until_voters(asked, [first, second, third])
        # It learns the other proxies when it connects.
        with party(first.url) as latecomer:
            latecomer.events.expect("open")
            agents.end(first)
            latecomer.events.expect("close")
            latecomer.events.expect("open")
        outsider.events.expect("open")

        # A command that names only the dead node finds the others by this machine's memory.
        named = {"lighthouse": agents.endpoint, "job_id": "job"}
        wait_until(lambda: {second.url, third.url} & {*subscribe.target(**named).urls}, DEADLINE_S)
        rejoined = agents.start()
        assert rejoined.is_at_endpoint
        agents.until_voters(rejoined, [rejoined, second, third])
        assert len(local_lighthouses.running("job")) == 1


def test_a_world_has_voters_only_once_it_restarts_as_groups(agents):
    first, second, third = (agents.start("") for _ in range(3))
    assert (second.url, second.hosted, third.hosted) == (first.url, None, None)
    with party(first.url):
        agents.until_voters(first, [first])
        for access in (first, second, third):
            access.enable_failover()
        agents.until_voters(third, [first, second, third])


def test_an_agent_with_another_token_or_job_gets_no_vote(agents):
    first = agents.start()
    for options, environ in (("", {"EVERSTEP_TOKEN": "another token"}), ("--rdzv-id other", TOKEN)):
        line = f"--nnodes 3 --failover --rdzv-backend c10d --rdzv-endpoint {agents.endpoint}"
        other = settings(f"{line} --rdzv-id job {options} x.py", environ)
        with access_to_lighthouse(other) as access:
            # It continues as without failover, and the lighthouse then tells it what is wrong.
            assert (access.url, access.hosted) == (first.url, None)


def test_a_lighthouse_of_its_own_at_the_endpoint_is_used_as_before(agents):
    with Lighthouse.in_thread(LighthouseSettings(port=agents.port, token=SECRET)) as lighthouse:
        access = agents.start()
        assert (access.url, access.hosted) == (lighthouse.url, None)
        with pytest.raises(ConfigError, match="has no failover"):
            ask(target_of(agents.settings(), access.url), "force-lead")


def test_the_lead_is_not_forced_while_somebody_leads_or_without_the_token(agents):
    first = agents.start()
    with pytest.raises(ConfigError, match="is the leader, so there is nothing to force"):
        ask(target_of(agents.settings(), first.url), "force-lead")
    stranger = agents.settings(environ={"EVERSTEP_TOKEN": "another token"})
    with pytest.raises(LighthouseRefused):
        ask(target_of(stranger, first.url), "force-lead")


def test_a_relay_does_not_serve_its_users_right_to_read_without_the_token(agents):
    own = {"EVERSTEP_TOKEN": local_lighthouses.own_token()}
    first, second = (agents.start("--replica-groups auto", own) for _ in range(2))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def status_at(access):
        try:
            with opener.open(f"{access.url}/metrics", timeout=DEADLINE_S) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    wait_until(lambda: status_at(first) == 200, DEADLINE_S)
    wait_until(lambda: status_at(second) == 401, DEADLINE_S)


def test_the_metrics_and_the_status_name_the_voters_at_any_proxy(agents):
    first, second = agents.start(), agents.start()
    target = target_of(agents.settings(), second.url)

    def metrics():
        with contextlib.closing(connect(target, second.url, DEADLINE_S)) as connection:
            return request(connection, target, "GET", "/metrics", "read").read().decode()

    with party(first.url):
        agents.until_voters(second, [first])
        wait_until(lambda: re.search(f'address="{agents.endpoint}".*}} 1', metrics()), DEADLINE_S)


def test_bytes_that_are_no_request_disturb_no_proxy(agents):
    first, second = agents.start(), agents.start()
    for access in (first, second):
        for junk in (b"", b"\0" * 100, b"RELAYED ", b"GET /voters HTTP/1.1\r\nHos" + b"x" * 999):
            address = host_and_port(access.url.removeprefix("http://"))
            with socket.create_connection(address) as caller:
                caller.sendall(junk)
    with party(second.url):
        agents.until_voters(second, [first])


def test_the_file_of_voters_that_release_0_3_wrote_opens():
    path = local_lighthouses.path_in_folder("9664fcc4d56ec519.nodes")
    path.write_text(
        '{"job_id":"old","endpoints":["n0:1"],"voters":["n1:1"],"has_own_token":true,'
        '"finished_with":""}'
    )
    known = known_nodes.recall("old", ("n0:1",))
    path.unlink()
    assert (known.voters, known.others, known.has_own_token) == (("n1:1",), (), True)

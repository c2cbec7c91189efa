"""Runs the failover code of several agents in this process, on loopback and without workers."""

import contextlib

import pytest

from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.launcher.hosting.embedded import target_of
from everstep.launcher.hosting.failover import access_to_lighthouse
from everstep.link.discovery import local_lighthouses
from everstep.link.operate import job_status
from tests.launcher.config.typed import TOKEN, settings
from tests.link.parties import Party
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

DEADLINE_S = 120.0
SECRET = TOKEN["EVERSTEP_TOKEN"].encode()


class Agents:
    """Agents that start in the order of the calls. Whoever gets the port is at the endpoint."""

    def __init__(self, port):
        self.port = port
        self.endpoint = f"127.0.0.1:{port}"
        self.running = {}

    def settings(self, options="--replica-groups auto", environ=TOKEN):
        rendezvous = f"--rdzv-backend c10d --rdzv-endpoint {self.endpoint} --rdzv-id job"
        return settings(f"--nnodes 3 {options} {rendezvous} x.py", environ)

    def start(self, *arguments):
        stack = contextlib.ExitStack()
        access = stack.enter_context(access_to_lighthouse(self.settings(*arguments)))
        self.running[access] = stack
        return access

    def end(self, access):
        """End it as after an error, so that it does not wait for its clients to leave."""
        self.running.pop(access).__exit__(RuntimeError, RuntimeError(), None)

    def proxies(self, access):
        """Return what the lighthouse says of its voters, asked at this agent."""
        with contextlib.suppress(ConfigError, LighthouseUnreachable):
            return job_status(target_of(self.settings(), access.url))["doors"]
        return []

    def until_voters(self, asked, wanted):
        addresses = {access.url.removeprefix("http://") for access in wanted}
        wait_until(lambda: set(self.proxies(asked)) == addresses, DEADLINE_S)


@pytest.fixture
def agents():
    with reserved_port() as port:
        made = Agents(port)
        yield made
        for access in reversed(list(made.running)):
            made.end(access)
    for file in local_lighthouses.newest_files("*.nodes"):
        file.unlink()


def party(url):
    return Party(url, job_id="job", token=SECRET)

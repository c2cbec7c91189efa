"""Commands find this user's jobs on this machine, whatever their names and tokens are."""

import contextlib

import pytest

from everstep.errors import ConfigError
from everstep.launcher.hosting.failover import access_to_lighthouse
from everstep.lighthouse.app import Lighthouse
from everstep.link import local_jobs, subscribe
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.settings.config import LighthouseSettings
from tests.launcher.config.typed import settings
from tests.link.parties import Party
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

SECRET = "a token that the user has made"


def listed(token_file=None):
    return [summary["job"] for summary in local_jobs.all_jobs(token_file)[0]]


def test_the_variable_chooses_among_the_jobs_that_run_here(monkeypatch):
    with contextlib.ExitStack() as stack:
        urls = {}
        for name in ("one", "two"):
            urls[name] = stack.enter_context(Lighthouse.in_thread(LighthouseSettings(port=0))).url
            here = LocalLighthouse(url=urls[name], job_id=name)
            local_lighthouses.announce(here)
            stack.callback(local_lighthouses.forget, here)
        monkeypatch.setenv("EVERSTEP_JOB_ID", "two")
        assert subscribe.target().url == urls["two"]
        assert subscribe.target(job_id="one").url == urls["one"]
        monkeypatch.setenv("EVERSTEP_JOB_ID", "three")
        with pytest.raises(ConfigError, match="no job named three is running here"):
            subscribe.target()


def test_a_job_of_several_nodes_with_a_token_file_of_its_own_is_listed(tmp_path):
    file = tmp_path / "secret"
    file.touch(mode=0o600)
    file.write_text(SECRET)
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(reserved_port())
        nodes = f"--nnodes 3 --replica-groups auto --rdzv-endpoint 127.0.0.1:{port}"
        typed = settings(f"{nodes} --rdzv-id guarded --token-file {file} x.py", {})
        access = stack.enter_context(access_to_lighthouse(typed))
        party = stack.enter_context(Party(access.url, job_id="guarded", token=SECRET.encode()))
        party.events.expect("open")
        wait_until(lambda: "guarded" in listed())
        assert subscribe.target(job_id="guarded").credentials.token == SECRET.encode()

        # Without its token the job is still named, and a copy of the token serves.
        copy = file.rename(tmp_path / "copy")
        assert "guarded" in [here.job_id for here in local_jobs.all_jobs()[1]]
        wait_until(lambda: "guarded" in listed(copy))

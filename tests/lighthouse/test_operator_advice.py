"""While a job waits for people, they are told a command, and that command ends the wait."""

import re
import shlex
import urllib.request

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.link.parties import Member
from tests.support.processes import Spawner
from tests.support.relay import Relay
from tests.support.waiting import wait_until

JOB = "night run; x"
CLEAN = dict.fromkeys(("EVERSTEP_TOKEN", "EVERSTEP_TOKEN_FILE", "EVERSTEP_LIGHTHOUSE"))


@pytest.fixture
def everstep(spawn: Spawner):
    """Return a function that runs a command line, and returns its exit code and all it printed."""

    def run(line: str) -> tuple[int, str]:
        process = spawn(["-m", "everstep.cli", *shlex.split(line)[1:]], env=CLEAN)
        return process.wait(), process.output()

    return run


def where(lighthouse: Lighthouse) -> str:
    return f"--job {shlex.quote(JOB)} --lighthouse {lighthouse.address}"


def commands_in(text: str) -> list[str]:
    return re.findall(r"`(everstep [^`]*)`", text)


def dashboard_of(lighthouse: Lighthouse) -> str:
    url = f"{lighthouse.url}/api/v1/report?job=night%20run%3B%20x"
    with urllib.request.urlopen(url, timeout=10.0) as response:
        return response.read().decode()


def test_a_missed_group_is_named_everywhere_with_the_command_that_declares_it_dead(
    everstep,
) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        with Member(lighthouse.url, "b", job_id=JOB) as holder:
            wait_until(lambda: holder.replica.lineage, what="b holds the state")
        with Member(lighthouse.url, "a", job_id=JOB) as newcomer:
            wait_until(lambda: "unreachable" in newcomer.replica.waiting_for, what="a is told")
            drain = f"everstep drain b {where(lighthouse)}"
            _, status = everstep(f"everstep status {where(lighthouse)}")
            _, why_a = everstep(f"everstep why a {where(lighthouse)}")
            for text in (newcomer.replica.waiting_for, status, why_a, dashboard_of(lighthouse)):
                assert re.search(r"group b may hold .* unreachable since \d\d:\d\d:\d\d UTC", text)
                assert drain in commands_in(text)
            _, why_b = everstep(f"everstep why b {where(lighthouse)}")
            assert "the job waits for it" in why_b
            assert drain in commands_in(why_b)
            code, said = everstep(drain)
            assert code == 0
            assert "group b is removed" in said
            wait_until(lambda: newcomer.replica.lineage, what="a begins")


def test_conflicting_states_are_named_everywhere_with_the_commands_that_keep_them(everstep) -> None:
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lost,
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse,
        Relay(lost.address) as relay,
        Member(f"http://{relay.address}", "old", job_id=JOB) as old,
        Member(lighthouse.url, "new", job_id=JOB) as new,
    ):
        wait_until(lambda: old.replica.lineage and new.replica.lineage, what="each has a state")
        trained = old.replica.lineage
        keep = f"everstep keep old {where(lighthouse)}"
        code, said = everstep(keep)
        assert code != 0
        assert "nothing to choose" in said
        relay.point_at(lighthouse.address)
        for member in (old, new):
            member.events.expect("log", lambda seen: seen.value == "operator needed")
        _, status = everstep(f"everstep status {where(lighthouse)}")
        _, why = everstep(f"everstep why old {where(lighthouse)}")
        for text in (status, why, dashboard_of(lighthouse)):
            assert {keep, f"everstep keep new {where(lighthouse)}"} <= set(commands_in(text))
        code, said = everstep(f"everstep keep nobody {where(lighthouse)}")
        assert code != 0
        assert keep in commands_in(said)
        assert everstep(keep)[0] == 0
        wait_until(lambda: new.replica.lineage is None, what="new gives way")
        assert old.replica.lineage == trained

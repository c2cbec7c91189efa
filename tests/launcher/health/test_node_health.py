"""A node that is ill, or fails again and again, leaves the job, and stays out until an operator lets it in."""

import queue
from pathlib import Path

import pytest

from everstep.core.rendezvous.rendezvous_nodes import REASON_CHARS_MAX
from everstep.launcher.health.exclusion import NodeHealth
from everstep.launcher.health.node_health import Finding, Subject
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.open_lighthouse import OPEN_LIGHTHOUSE
from tests.support.processes import Spawner
from tests.support.waiting import wait_until


def test_the_command_runs_at_the_start_and_after_each_failure_of_this_node(tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    health = NodeHealth(
        f"echo run >> {runs}; test $(wc -l < {runs}) -lt 3 || {{ echo no disk; exit 7; }}", 0
    )
    assert [health.why_excluded(), health.why_excluded()] == ["", ""]
    assert runs.read_text() == "run\n"
    health.worker_failed("exit code 1")
    assert health.why_excluded() == ""
    health.worker_failed("exit code 1")
    assert health.why_excluded() == health.why_excluded() == "health check: exit code 7: no disk"
    assert runs.read_text() == "run\n" * 3


def test_a_command_that_cannot_be_started_fails_the_check() -> None:
    health = NodeHealth("true", 0, {"TOO_LONG_FOR_EXEC": "x" * 2**22})
    assert health.why_excluded() == "health check: cannot be run: Argument list too long"


def test_a_long_output_is_logged_and_its_last_words_are_within_what_the_lighthouse_keeps(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert (
        NodeHealth("seq 1000; exit 137", 0)
        .why_excluded()[:REASON_CHARS_MAX]
        .endswith(" 998 999 1000")
    )
    (said,) = caplog.messages
    assert said.splitlines() == [
        "health check: exit code 137; its output:",
        *map(str, range(1, 1001)),
    ]


def test_too_many_failures_within_an_hour_are_a_reason_too() -> None:
    health = NodeHealth("", 2)
    health.worker_failed("exit code 1")
    assert health.why_excluded() == ""
    health.worker_failed("killed by SIGBUS")
    assert health.why_excluded() == "2 failures within an hour, the last: killed by SIGBUS"


def test_quick_checks_exclude_a_node_for_what_is_new_and_stays() -> None:
    """Not for errors of GPUs from before the agent, nor for a clock, nor for what passes by itself."""
    errors, more = (
        Finding("GPU 3", f"{count} memory errors", "", is_fatal=True, subject=Subject.ONE_GPU)
        for count in (1, 2)
    )
    clock = Finding("clock", "90 s from the lighthouse's", "", is_fatal=True, subject=Subject.CLOCK)
    small, full = (
        Finding("shared memory", f"{free} MiB free", "more", is_fatal=not free) for free in (64, 0)
    )
    looks = [
        [errors, clock, small],
        [errors, full],
        [errors, small],
        [more, clock, full],
        [more, full],
    ]
    ill: queue.SimpleQueue[str] = queue.SimpleQueue()
    health = NodeHealth("", 0, None, lambda: looks.pop(0), ill.put, pause_s=0.0)
    assert health.why_excluded() == ""
    for left in (2, 0):
        health.worker_failed("exit code 1")
        assert health.why_excluded() == ""
        wait_until(lambda left=left: len(looks) == left)  # type: ignore[misc]
    assert (
        ill.get(timeout=20.0) == "health check: GPU 3: 2 memory errors; shared memory: 0 MiB free"
    )


def test_a_fault_that_grows_between_two_checks_is_a_lasting_one() -> None:
    looks = [
        [Finding("shared memory", f"{free} MiB free", "more", is_fatal=True)] for free in (9, 0)
    ]
    health = NodeHealth("", 0, None, lambda: looks.pop(0), pause_s=0.0)
    assert health.why_excluded() == "health check: shared memory: 0 MiB free"


@pytest.mark.parametrize("is_alone", [False, True])
def test_an_ill_node_does_not_join_where_another_can_take_its_place(is_alone: bool) -> None:
    full = Finding("shared memory", "0 MiB free", "more", is_fatal=True)
    ill: queue.SimpleQueue[str] = queue.SimpleQueue()
    health = NodeHealth("", 0, None, lambda: [full], ill.put, is_alone=is_alone, pause_s=0.0)
    if is_alone:
        assert health.why_excluded() == ""
        assert ill.get(timeout=20.0) == "health check: shared memory: 0 MiB free", "it is said"
    else:
        assert health.why_excluded() == "health check: shared memory: 0 MiB free"


@pytest.mark.soak
def test_an_ill_node_is_excluded_and_named_until_it_is_admitted(
    spawn: Spawner, tmp_path: Path
) -> None:
    lighthouse = spawn([*OPEN_LIGHTHOUSE, "--port", "0"], until_teardown=True)
    address = lighthouse.read_line().rpartition(" ")[2].strip()
    where = ("--lighthouse", address)
    fixed = tmp_path / "fixed"
    check = f"test -e {fixed} || {{ echo ECC errors on GPU 3; exit 1; }}"
    options = (
        *where,
        "--rdzv-id",
        "job",
        "--no-standby",
        "--rdzv-conf",
        "node_id=gpu07",
        "--health-check",
        check,
    )
    path = script(tmp_path, "print('trained')")

    def run() -> tuple[int, str]:
        agent = start_agent(spawn, tmp_path, *options, path)
        return agent.wait(), agent.stdout_path.read_text() + stderr_of(agent)

    def nodes(*arguments: str) -> str:
        command = spawn(["-m", "everstep.cli", "nodes", *arguments, *where, "--job", "job"])
        assert command.wait() == 0, command.output()
        return command.stdout_path.read_text()

    code, said = run()
    assert code == 92
    assert "everstep nodes admit gpu07" in said
    shown = nodes().splitlines()
    assert shown[0] == "gpu07  excluded  (health check: exit code 1: ECC errors on GPU 3)"
    assert shown[1].endswith(f"everstep nodes admit gpu07 {' '.join(where)} --job job")
    fixed.touch()
    assert run()[0] == 92
    nodes("admit", "gpu07")
    code, said = run()
    assert code == 0, said
    assert "trained" in said

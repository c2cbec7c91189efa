"""`everstep demo` as a process: what it shows, and that it ends everything it has started, whatever ends it."""

import json
import re
import signal
from pathlib import Path

import pytest

from everstep.exit_codes import ExitCode
from tests.support import proc
from tests.support.kit.agents import start_agent
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cold

ROOT = Path(__file__).parents[3]
DEADLINE_S = 180.0  # on a machine that does other things, too
END_S = 60.0
# Of a job that has nothing to do with the demo.
FOREIGN = {
    "EVERSTEP_LIGHTHOUSE": "127.0.0.1:1",
    "PET_NNODES": "4",
    "REPLICA_GROUP_ID": "mine",
    "EVERSTEP_JOB_ID": "mine",
}
KEYS_SINCE_THE_FIRST_RELEASE = {
    *("groups", "steps", "steps_lost", "survivor_pause_s", "restart_s", "rejoin_s"),
    *("recovered_bytes", "recovery_s", "recovery_donors", "recovery_transport"),
    *("replicas_identical", "loss_first", "loss_last", "ledger"),
}


def start_demo(spawn: Spawner, folder: Path, *options: str) -> Spawned:
    env = FOREIGN | {"PYTHONPATH": str(ROOT / "src"), "TMPDIR": str(folder)}
    return spawn(["-m", "everstep.cli", "demo", *options], env=env)


@pytest.mark.soak
def test_the_demo_kills_a_group_that_its_agent_brings_back(spawn: Spawner, tmp_path: Path) -> None:
    demo = start_demo(spawn, tmp_path, "--json", "--seed", "7")
    result = json.loads(demo.read_line(DEADLINE_S))
    assert demo.wait(END_S) == 0, demo.output()
    assert set(result) >= KEYS_SINCE_THE_FIRST_RELEASE
    assert (result["groups"], result["steps_lost"], result["replicas_identical"]) == (3, 0, True)
    assert min(result["survivor_pause_s"], result["restart_s"], result["rejoin_s"]) > 0
    assert result["recovered_bytes"] > 1e6
    assert result["loss_last"] < result["loss_first"]
    assert sorted(result["ledger"]) == ["0", "1", "2"]
    told = demo.stderr_path.read_text()
    assert "all 3 replicas are bitwise identical" in told
    assert re.search(r"SIGKILL to group 2 after step 1[23]\d\n", told)
    for survivor in (0, 1):
        assert re.search(rf"group {survivor} commits step 1[23]\d \d+ ms after the kill\n", told)
    assert re.search(r"group 2 is back \d+ ms after the kill, at step \d+\n", told)
    assert "has lost" not in told
    assert "keeps its own counter" not in told
    assert "has its own step counter" not in told
    assert not [*tmp_path.glob("everstep-demo-*")]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, ExitCode.DRAINED), (signal.SIGKILL, -signal.SIGKILL)]
)
def test_whatever_ends_the_demo_ends_all_that_it_has_started(
    spawn: Spawner, tmp_path: Path, number: signal.Signals, code: int
) -> None:
    demo = start_demo(spawn, tmp_path)
    demo.expect_line("3 groups", DEADLINE_S)
    job = proc.descendants(demo.pid)
    assert len(job) >= 3  # the workers
    demo.kill(number)
    assert demo.wait(END_S) == code
    wait_until(lambda: not any(proc.is_same_alive(process) for process in job), END_S)


@pytest.mark.soak
def test_the_memory_demo_survives_a_kill_and_a_stop_and_ends_with_the_undisturbed_weights(
    spawn: Spawner, tmp_path: Path
) -> None:
    demo = start_demo(spawn, tmp_path, "--mode", "memory", "--json", "--seed", "7")
    result = json.loads(demo.read_line(DEADLINE_S))
    assert demo.wait(END_S) == 0, demo.output()
    assert (result["ranks"], result["weights_match"]) == ([2, 3], True)
    assert 0 < result["steps_repeated"] < result["killed_after_step"]
    assert result["continued_with_step"] == result["stopped_after_step"] + 1 < result["steps"]
    told = demo.stderr_path.read_text()
    assert "resuming from the in-memory checkpoint" in told
    assert "the weights match an undisturbed run's" in told
    assert len(re.findall("WARNING", told)) == 1, "only the kill deserves a warning"
    assert not [*tmp_path.glob("everstep-demo-*")]


@pytest.mark.soak
def test_a_signal_ends_the_memory_demo_and_its_job(spawn: Spawner, tmp_path: Path) -> None:
    demo = start_demo(spawn, tmp_path, "--mode", "memory")
    demo.expect_line("2 ranks", DEADLINE_S)
    job = proc.descendants(demo.pid)
    assert len(job) >= 3
    demo.kill(signal.SIGINT)
    assert demo.wait(END_S) == ExitCode.DRAINED
    wait_until(lambda: not any(proc.is_same_alive(process) for process in job), END_S)
    assert not [*tmp_path.glob("everstep-demo-*")]


@pytest.mark.soak
def test_the_demos_worker_trains_until_it_is_asked_to_leave(spawn: Spawner, tmp_path: Path) -> None:
    arguments = ["--replica-groups", "2", "-m", "everstep.commands.demo.worker"]
    job = start_agent(spawn, tmp_path, *arguments, as_typed=True, CUDA_VISIBLE_DEVICES="")
    job.expect_line("2 groups", DEADLINE_S)
    job.kill(signal.SIGINT)
    assert job.wait(END_S) == ExitCode.DRAINED

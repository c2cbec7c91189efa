"""A job that trains is never ended, and one that gets nowhere ends on all nodes with one code."""

import pytest

from tests.replica_groups.whole_jobs.counting_script import (
    FRAME,
    START,
    codes_of,
    steps_in,
    steps_in_final_state,
)
from tests.replica_groups.whole_jobs.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

soak = pytest.mark.soak

BROKEN_RANK = """
def failures():
    return len(Path("failures").read_text()) if os.path.exists("failures") else 0

for _ in manager.steps(10**9):
    step()
    if manager.rank == 1:
        print(end="x", file=open("failures", "a"), flush=True)
        {fault}
    if failures() >= 4:
        break
if manager.is_main:
    torch.save(net.state_dict(), "model.pt")
"""


@pytest.mark.parametrize(
    ("fault", "on_nodes"),
    [("net.wieght", False), pytest.param("open('scratch/log', 'a')", True, marks=soak)],
)
def test_a_rank_that_always_fails_ends_no_job_and_the_user_is_told(
    start, tmp_path, fault, on_nodes
):
    source = BROKEN_RANK.replace("failures() >= 4", "failures() >= 3 and os.path.exists('told')")
    path = script(tmp_path, FRAME + START + source.format(fault=fault))
    job = start("--notify=cat >> told", path, on_nodes=on_nodes).wait()
    assert "a group keeps failing" in (tmp_path / "told").read_text()
    assert "restart 3 in 2 s" in job.log
    assert min(steps_in("model.pt")) >= 3


@pytest.mark.parametrize(
    ("step_s", "ranks"), [(1, 1), pytest.param(1, 2, marks=soak), pytest.param(40, 2, marks=soak)]
)
def test_a_typo_in_a_line_of_the_main_rank_stops_the_job_and_its_weights_are_written(
    start, tmp_path, step_s, ranks
):
    # The group that takes over as the main one must be stopped before it reaches the typo too.
    source = f"""
for n in manager.steps(10**9):
    if os.path.exists("third"):
        time.sleep({step_s})
    step()
    if manager.is_main and n % 10 == 9:
        Path("reached").write_text(str(n))
        is_first("first") or is_first("second") or is_first("third")
        torch.save(net.statedict(), "model.pt")
"""
    job = start(script(tmp_path, FRAME + START + source), ranks=ranks)
    assert set(codes_of(job)) == {93}, job.log
    assert "3 attempts in a row raised this error" in job.log
    assert "cannot be reached" not in job.log
    (steps,) = steps_in_final_state(tmp_path)
    assert steps > int((tmp_path / "reached").read_text())


@pytest.mark.soak
@pytest.mark.parametrize("on_nodes", [False, True])
def test_a_job_without_gpu_memory_for_its_first_step_ends_at_the_third_attempt(
    start, tmp_path, on_nodes
):
    source = """
for _ in manager.steps(10):
    print(manager.rank, file=open("attempts", "a"), flush=True)
    raise torch.OutOfMemoryError("CUDA out of memory")
"""
    path = script(tmp_path, FRAME + START + source)
    # On nodes, the third one is a spare.
    job = start(path, on_nodes=on_nodes, only=3 if on_nodes else None)
    assert set(codes_of(job)) == {93}, job.log
    assert (tmp_path / "attempts").read_text().count("0") in (3, 4)


RESUMES = """
saved = torch.load("last.pt") if os.path.exists("last.pt") else {"steps": 0, **net.state_dict()}
first = saved.pop("steps")
net.load_state_dict(saved)
for number in manager.steps(first, 120):
    step()
    if number % 3 == 2:
        manager.save({"steps": number + 1, **net.state_dict()}, "last.pt")
"""


@pytest.mark.soak
def test_a_job_that_dies_sooner_after_each_resume_still_makes_progress(start, tmp_path):
    source = """
    if number in (38, 62, 83, 101, 110) and is_first(f"{number}-{manager.rank}"):
        os.kill(os.getpid(), signal.SIGKILL)
"""
    path = script(tmp_path, FRAME + START + RESUMES + source)
    start("--no-progress-timeout=0.001", path).wait()
    assert steps_in("last.pt") == {120.0}


@pytest.mark.soak
@pytest.mark.parametrize(("failed_attempts", "timeout_s", "code"), [(4, 1800, 0), (99, 5, 1)])
def test_an_outage_is_retried_until_the_timeout(start, tmp_path, failed_attempts, timeout_s, code):
    before = f"""
if os.path.exists("down") and int(os.environ["TORCHELASTIC_RESTART_COUNT"]) <= {failed_attempts}:
    raise OSError(116, "Stale file handle")
"""
    after = """
    if number == 62 and first == 0:
        Path("down").touch()
        raise OSError(116, "Stale file handle")
"""
    path = script(tmp_path, FRAME + before + START + RESUMES + after)
    job = start(f"--no-progress-timeout={timeout_s}", path)
    assert codes_of(job) == [code], job.log
    assert steps_in("last.pt") == {63.0 if code else 120.0}


NEEDS_MOUNT = """
print(end="x", file=open("attempts", "a"), flush=True)
os.listdir("mount")
"""
STOPS_HALF_WAY = """
    if number == 62 and is_first("stopped"):
        os.kill(os.getppid(), signal.SIGTERM)
        time.sleep(1)
"""


@pytest.mark.soak
@pytest.mark.parametrize("known_by", ["this machine", "the scheduler", "nobody"])
def test_a_missing_mount_is_waited_for_if_an_earlier_run_has_made_a_step(
    start, tmp_path, monkeypatch, known_by
):
    path = script(tmp_path, FRAME + NEEDS_MOUNT + START + RESUMES + STOPS_HALF_WAY)
    mount, attempts = tmp_path / "mount", tmp_path / "attempts"
    if known_by == "this machine":
        mount.mkdir()
        assert codes_of(start(path, groups=1)) == [92]
        mount.rmdir()
    elif known_by == "the scheduler":
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    (tmp_path / "stopped").touch()
    attempts.write_text("")
    job = start(path, groups=1)
    if known_by == "nobody":
        assert codes_of(job) == [93]
        return
    wait_until(lambda: "restart 4" in job.log, DEADLINE_S)
    mount.mkdir()
    job.wait()
    assert steps_in("last.pt") == {120.0}
    assert not list(tmp_path.glob("everstep-*/has-stepped-*")), "a complete job is forgotten"


@pytest.mark.soak
def test_a_job_that_waits_for_a_broken_node_ends_at_the_timeout_with_its_weights(start, tmp_path):
    source = """
if os.environ["REPLICA_GROUP_ID"] == "1" and os.path.exists("broken"):
    raise OSError(5, "Input/output error")
with es.Manager(min_replicas=2) as manager:
    wrap(manager, net)
    for n in manager.steps(100):
        if n == 20 and os.environ["REPLICA_GROUP_ID"] == "1" and is_first("broken"):
            raise OSError(5, "Input/output error")
        step()
"""
    path = script(tmp_path, FRAME + source)
    job = start("--no-progress-timeout=3", path, on_nodes=True)
    assert codes_of(job) == [1, 1], job.log
    assert steps_in_final_state(tmp_path) == {20.0}


@pytest.mark.soak
def test_no_machine_is_blamed_for_an_error_that_follows_its_rank(start, tmp_path):
    source = """
for n in manager.steps(10**9):
    step()
    if manager.rank == 0 and n % 10 == 9:
        print(end="x", file=open("failures", "a"), flush=True)
        if len(Path("failures").read_text()) <= 5:
            raise OSError(28, "No space left on device")
    is_saved = torch.tensor(float(manager.rank == 0 and n % 10 == 9))
    manager.allreduce(is_saved, "max").wait()
    if is_saved:
        break
"""
    path = script(tmp_path, FRAME + START + source)
    agents = []
    for node in range(4):
        options = ("--max-node-failures=2", f"--node-name=n{node}")
        agents += start(*options, path, groups=3, on_nodes=True, only=1).agents
    codes = sorted(agent.wait(DEADLINE_S) for agent in agents)
    log = "".join(agent.stderr_path.read_text() for agent in agents)
    assert codes == [0, 0, 0, 92], log
    assert log.count("so the error is not specific to a machine") == 1

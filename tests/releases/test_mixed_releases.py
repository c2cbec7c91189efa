"""The two mixed pairs that an upgrade needs work, and all others are refused with both versions."""

import pytest

import everstep
from tests.releases import recorded
from tests.support.ports import reserved_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cold
DEADLINE_S = 120.0
BEFORE_LAST, LAST = recorded.RELEASES[-2:]
TODAY = everstep.__version__
TWO_GROUPS = ("--replica-groups=auto", "--nproc-per-node=2", "--max-restarts=1", "--no-standby")

# The command's release comes first in its own path. An agent's workers have only PYTHONPATH.
COMMAND = """
import runpy, sys
sys.path.insert(0, sys.argv.pop(1))
runpy.run_module("everstep.cli", run_name="__main__")
"""
IN_MEMORY = """
import os, sys, time
import torch
import everstep as es

weight = torch.nn.Parameter(torch.zeros(1))
optimizer = torch.optim.SGD([weight], lr=1.0)
memory = es.MemoryCheckpointer({"optimizer": optimizer}, every_steps=2, **dict(it.split("=") for it in sys.argv[1:]))
for step in memory.steps(12):
    print("step", step)
    weight.grad = -torch.ones(1)
    optimizer.step()
    time.sleep(0.1)
    if step == 9 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), 9)
print("weight", weight.item(), es.__version__)
"""
# Group 1 is killed in step 5, and the job ends once that group is back.
IN_GROUPS = """
import os
import torch
import everstep as es

net = torch.nn.Linear(1, 1)
with es.Manager() as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.01))
    for step in manager.steps(10**9):
        if step == 5 and manager.rank == 1 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        model(torch.ones(1)).square().sum().backward()
        result = optimizer.step()
        if result and result.participants == 2 and result.step > 6:
            break
print("bias", net.bias.item(), es.__version__)
"""

# This is a converted script, or a native one with `manager.epochs()`.
CONVERTED = """
import sys, time
import torch
import everstep as es

if sys.argv[1] == "converted":
    manager = es.init_process_group("gloo")
else:
    manager = es.Manager().start()
    manager.leave_with_script()
model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1))
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
es.Checkpointer(manager, "checkpoints", every_steps=10**9)
for number in (manager.steps if sys.argv[1] == "converted" else manager.epochs)(10**9):
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", number, flush=True)
    time.sleep(0.05)
"""
REFUSAL = f"the lighthouse runs Everstep {TODAY}, which serves no converted script"


@pytest.fixture
def start(spawn, tmp_path, tmp_path_factory, monkeypatch):
    """Return a function that starts a command of one release, with workers of another."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "in_memory.py").write_text(IN_MEMORY)
    (tmp_path / "in_groups.py").write_text(IN_GROUPS)
    (tmp_path / "converted.py").write_text(CONVERTED)
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("the token of this test")

    # The tests share each release's source, so that it is compiled only once.
    sources = tmp_path_factory.getbasetemp()

    def start(release, *arguments, workers=None, **options):
        variables = {
            "PYTHONPATH": recorded.source_of(workers or release, sources),
            "EVERSTEP_TOKEN_FILE": str(tmp_path / "token"),
            "OMP_NUM_THREADS": "1",
        }
        command = ["-c", COMMAND, recorded.source_of(release, sources), *arguments]
        return spawn(command, env=variables, **options)

    return start


def lighthouse_of(release, start):
    lighthouse = start(release, "lighthouse", "--port=0", until_teardown=True)
    return lighthouse.expect_line("listening on", DEADLINE_S).split()[-1]


def assert_trains_through_a_kill(job, version):
    assert job.wait(DEADLINE_S) == 0, job.output()
    first, second = [it for it in job.stdout_path.read_text().splitlines() if "bias" in it]
    assert first.partition("bias")[2] == second.partition("bias")[2]
    assert version in first
    assert "SIGKILL" in job.output()
    assert "release" not in job.output().replace(str(job.stdout_path.parent), "")


@pytest.mark.soak(release=True)
def test_a_job_of_the_last_release_trains_through_a_kill_against_todays_lighthouse(start):
    options = ["--lighthouse", lighthouse_of("today", start), *TWO_GROUPS]
    assert_trains_through_a_kill(start(LAST, "run", *options, "in_groups.py"), LAST)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("converted", "--job-ranks --nproc-per-node=2"),
        pytest.param("converted", "--nproc-per-node=2 --max-restarts=3", marks=pytest.mark.soak),
        pytest.param("converted", "--job-ranks --nnodes=1:2", marks=pytest.mark.soak),
        pytest.param("epochs", "--replica-groups=auto --nproc-per-node=2", marks=pytest.mark.soak),
    ],
)
def test_todays_lighthouse_refuses_a_converted_job_by_name_and_serves_the_next(
    start, kind, options
):
    meeting = ("--lighthouse", lighthouse_of("today", start), "--no-standby")
    job = start(
        LAST, "run", *meeting, "--rdzv-id=converted", *options.split(), "converted.py", kind
    )
    assert job.wait(DEADLINE_S) == 90, job.output()
    assert REFUSAL in " ".join(job.output().split())
    assert_trains_through_a_kill(start(LAST, "run", *meeting, *TWO_GROUPS, "in_groups.py"), LAST)


@pytest.mark.soak
def test_a_converted_job_saves_and_ends_if_its_lighthouse_is_upgraded(start, tmp_path):
    with reserved_port() as port:
        options = ("lighthouse", f"--port={port}", "--state-dir=state")
        old = start(LAST, *options)
        address = old.expect_line("listening on", DEADLINE_S).split()[-1]
        meeting = ("--lighthouse", address, "--no-standby", "--job-ranks", "--nproc-per-node=2")
        job = start(LAST, "run", *meeting, "converted.py", "converted")
        job.expect_line("step 20", DEADLINE_S)
        old.kill()
        old.wait(DEADLINE_S)
        start("today", *options, until_teardown=True)
        assert job.wait(DEADLINE_S) == 90, job.output()
    assert REFUSAL in " ".join(job.output().split())
    assert list(tmp_path.glob("checkpoints/step-*/.metadata")), job.output()


@pytest.mark.soak
def test_todays_workers_refuse_the_job_ranks_of_an_agent_of_the_last_release(start):
    job = start(LAST, "run", "--job-ranks", *TWO_GROUPS, "in_groups.py", workers="today")
    assert job.wait(DEADLINE_S) == 90, job.output()
    assert "--job-ranks was removed" in job.output()


@pytest.mark.soak
def test_todays_lighthouse_samples_a_job_of_the_last_release_and_excludes_its_node(start, tmp_path):
    (tmp_path / "endless.py").write_text(IN_MEMORY.replace("(12)", "(10**9)"))
    # The script kills itself only while this file is missing.
    (tmp_path / "killed").touch()
    meeting = ("--lighthouse", lighthouse_of("today", start))
    options = (*meeting, "--rdzv-id=default", "--no-standby", "--max-restarts=1")
    script = ("endless.py", "directory=kept")
    first = start(LAST, "run", *options, "--node-name=first", *script)
    first.expect_line("step 20", DEADLINE_S)
    spare = start(LAST, "run", *options, "--node-name=spare", *script)
    wait_until(lambda: "spare" in spare.stderr_path.read_text(), DEADLINE_S)

    for arguments in (["stragglers"], ["nodes", "exclude", "first"]):
        command = start("today", *arguments, *meeting)
        assert command.wait(DEADLINE_S) == 0, command.output()
    assert int(spare.expect_line("step ", DEADLINE_S).split()[-1]) >= 20
    first.wait(DEADLINE_S)

    assert start("today", "stop", *meeting).wait(DEADLINE_S) == 0
    assert spare.wait(DEADLINE_S) == 0
    assert "undecodable" not in first.output() + spare.output()


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("release", "options"),
    [
        (LAST, ("--standalone", "--no-standby", "--max-restarts=1", "endless_in_memory.py")),
        pytest.param(LAST, (*TWO_GROUPS, "endless_in_groups.py"), marks=pytest.mark.soak),
        pytest.param(
            BEFORE_LAST,
            ("--standalone", "--max-restarts=1", "endless_in_memory.py"),
            marks=pytest.mark.soak,
        ),
    ],
)
def test_todays_commands_show_and_stop_an_older_job_and_open_its_report(
    start, tmp_path, release, options
):
    def said(*arguments):
        command = start("today", *arguments)
        assert command.wait(DEADLINE_S) == 0, command.output()
        return command.stdout_path.read_text()

    (tmp_path / "endless_in_memory.py").write_text(IN_MEMORY.replace("(12)", "(10**9)"))
    (tmp_path / "endless_in_groups.py").write_text(IN_GROUPS.replace("break", "print('step 20')"))
    job = start(release, "run", *options)
    job.expect_line("step 20", DEADLINE_S)
    # `everstep top` shows the same text as this.
    assert "SIGKILL" in said("status")
    assert "SIGKILL" in said("why")
    said("report", "running.html")
    said("stop")
    job.wait(DEADLINE_S)

    assert "STOPPED" in said("why")
    assert "STOPPED" in said("report", "ended.html")
    assert "STOPPED" in said("jobs")
    for name in ("running.html", "ended.html"):
        assert options[-1] in (tmp_path / name).read_text()


@pytest.mark.soak
def test_an_agent_of_the_last_release_hosts_the_lighthouse_for_todays_groups(start):
    job = start(LAST, "run", *TWO_GROUPS, "in_groups.py", workers="today")
    assert_trains_through_a_kill(job, TODAY)


@pytest.mark.parametrize(
    "arguments", [["directory=kept"], pytest.param([], marks=pytest.mark.soak)]
)
def test_an_agent_of_the_last_release_restarts_todays_workers_from_memory(start, arguments):
    options = ["--standalone", "--no-standby", "--max-restarts=1"]
    job = start(LAST, "run", *options, "in_memory.py", *arguments, workers="today")

    assert job.wait(DEADLINE_S) == 0, job.output()
    assert f"weight 12.0 {TODAY}" in job.output()
    assert job.stdout_path.read_text().count("step 0\n") == 1
    assert [it for it in job.output().splitlines() if "WARNING" in it and "release" in it] == []


@pytest.mark.parametrize(
    ("agent", "workers", "said"),
    [
        ("today", LAST, f"runs Everstep {TODAY}, and its workers run {LAST}"),
        pytest.param(
            BEFORE_LAST,
            "today",
            f"runs Everstep 0.9 or older, and its workers run {TODAY}",
            marks=pytest.mark.soak(release=True),
        ),
    ],
)
def test_any_other_agent_starts_no_worker_and_does_not_retry(start, agent, workers, said):
    options = ["--standalone", "--no-standby", "--max-restarts=3"]
    job = start(agent, "run", *options, "in_memory.py", workers=workers)

    assert job.wait(DEADLINE_S) != 0
    assert said in " ".join(job.output().split())
    assert "restart 1" not in job.output()
    assert "step 0" not in job.stdout_path.read_text()


@pytest.mark.parametrize(
    ("lighthouse", "agent", "said"),
    [
        (LAST, "today", f"runs Everstep {LAST}, and this process runs {TODAY}"),
        pytest.param(
            BEFORE_LAST,
            "today",
            f"runs Everstep 0.9 or older, and this process runs {TODAY}",
            marks=pytest.mark.soak(release=True),
        ),
        pytest.param(
            "today",
            BEFORE_LAST,
            f"runs Everstep {TODAY}, and this process runs 0.9 or older",
            marks=pytest.mark.soak(release=True),
        ),
    ],
)
def test_any_other_lighthouse_refuses_an_agent(start, lighthouse, agent, said):
    options = ["--lighthouse", lighthouse_of(lighthouse, start), "--replica-groups=2"]
    job = start(agent, "run", *options, "in_groups.py")

    assert job.wait(DEADLINE_S) == 90, job.output()
    assert said in " ".join(job.output().split())


@pytest.mark.soak
def test_a_worker_of_an_older_release_is_refused_without_an_agent_too(start, spawn, tmp_path):
    variables = {
        "PYTHONPATH": recorded.source_of(BEFORE_LAST, tmp_path),
        "EVERSTEP_LIGHTHOUSE": lighthouse_of("today", start),
        "EVERSTEP_TOKEN_FILE": "token",
        "REPLICA_GROUP_ID": "0",
        "NUM_REPLICA_GROUPS": "1",
    }
    worker = spawn(["in_groups.py"], env=variables)

    assert worker.wait(DEADLINE_S) != 0
    assert f"runs Everstep {TODAY}, and this process runs 0.9 or older" in worker.output()

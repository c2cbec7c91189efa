"""What people read when their script fails: the exception, its line in the script, and what follows."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import QUIET, script, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

PLAIN = ("--standalone", "--no-standby")
START_S = 60.0  # importing torch, on a machine that does other things, too

RAISES_IN_EVERY_WAY = """
import os, subprocess, sys
class BadRecord(Exception):
    pass
def read():
    raise BadRecord("in shard 7\\nof 12")
match int(os.environ["TORCHELASTIC_RESTART_COUNT"]):
    case 0: read()
    case 1: open("/no/such/file")
    case 2: sys.exit("no data here")
    case 3: sys.exit(3)
    case 4:
        try:
            read()
        except BadRecord:
            sys.exit(1)
    case 5:
        try:
            read()
        finally:
            print("cleaned up", flush=True)
    case 6: subprocess.run(["false"], check=True)
    case 7:
        if os.fork() == 0:
            read()
        os.wait()
        sys.exit(4)
    case 8: raise BadRecord("in " + os.fsdecode(b"donn\\xe9es.bin"))
    case 9:
        os.chdir("/")
        read()
print("done", flush=True)
"""
CAUSES = [
    "BadRecord: in shard 7 of 12, script.py:6",
    "FileNotFoundError: [Errno 2] No such file or directory: '/no/such/file', script.py:9",
    "no data here, script.py:10",
    "exit code 3, script.py:11",
    "BadRecord: in shard 7 of 12, script.py:6",
    "BadRecord: in shard 7 of 12, script.py:6",
    f"CalledProcessError: {subprocess.CalledProcessError(1, ['false'])}, script.py:22",
    "exit code 4, script.py:27",
    "BadRecord: in donn?es.bin, script.py:28",  # the name of a file that is not UTF-8
    "BadRecord: in shard 7 of 12, script.py:6",
]


def incidents(process: Spawned) -> list[str]:
    """The lines that tell of a failure."""
    return [
        line
        for line in stderr_of(process).splitlines()
        if " died (" in line and " ERROR " not in line
    ]


def last_line(process: Spawned) -> str:
    """Of the agent's own; the lighthouse in it may log something more, which people do not see."""
    return re.findall(r"^\S+ \S+ ((?:INFO|ERROR) .*)", stderr_of(process), re.MULTILINE)[-1]


def test_a_failure_is_told_as_what_the_script_raised_and_where(
    spawn: Spawner, tmp_path: Path
) -> None:
    restarts, logs = str(len(CAUSES)), "logs"
    options = *PLAIN, "--log-dir", logs, "--max-restarts", restarts
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, RAISES_IN_EVERY_WAY))
    agent.expect_line("done")
    assert agent.wait() == 0
    host = os.uname().nodename
    assert incidents(agent) == [
        f"a worker died ({cause}, {host}); restart {number} of {restarts}"
        for number, cause in enumerate(CAUSES, 1)
    ]


OF_A_DATALOADER = """
import torch
class Records(torch.utils.data.Dataset):
    def __len__(self):
        return 4
    def __getitem__(self, index):
        raise ValueError(f"bad record {index}")
if __name__ == "__main__":
    list(torch.utils.data.DataLoader(Records(), num_workers=1))
"""


@pytest.mark.soak
def test_an_exception_in_a_dataloaders_worker_is_told_with_the_line_that_raised_it(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, *PLAIN, script(tmp_path, OF_A_DATALOADER))
    assert agent.wait(START_S) == 1
    assert "ValueError: bad record 0, script.py:7" in last_line(agent)


@pytest.mark.parametrize(
    ("source", "arguments", "why"),
    [
        ("x = (1,\ny = 2 3\n", (), "SyntaxError: "),
        (
            "import no_such_module",
            (),
            "ModuleNotFoundError: No module named 'no_such_module', script.py:1",
        ),
        pytest.param(
            "print(no_such_name)",
            (),
            "NameError: name 'no_such_name' is not defined, script.py:1",
            marks=pytest.mark.soak,
        ),
        pytest.param(
            "from os import no_such_name",
            (),
            "ImportError: cannot import name 'no_such_name' from 'os'",
            marks=pytest.mark.soak,
        ),
        (
            "import argparse\nargparse.ArgumentParser().parse_args()",
            ("--lrr", "3"),
            "script.py: error: unrecognized arguments: --lrr 3, script.py:2",
        ),
    ],
    ids=["syntax", "module", "unknown name", "name", "option"],
)
def test_a_mistake_that_would_fail_again_ends_the_job_without_restarts(
    spawn: Spawner, tmp_path: Path, source: str, arguments: tuple[str, ...], why: str
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--max-restarts", "5", script(tmp_path, source), *arguments
    )
    assert agent.wait() == 93
    assert f"ERROR {why}" in last_line(agent)
    assert last_line(agent).endswith("; no restart: it would fail again")


@pytest.mark.soak
def test_a_group_whose_script_raises_the_same_before_its_first_step_is_no_longer_restarted_and_has_a_report(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = script(tmp_path, "open('/no/such/data')")
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--replica-groups", "1", "--max-restarts", "100", source
    )
    assert agent.wait(START_S) == 93
    assert "FileNotFoundError: " in last_line(agent)
    assert last_line(agent).endswith(
        "; no restart: 3 attempts in a row ended before the first step"
    )
    report = tmp_path / "job.html"
    command = spawn(
        ["-m", "everstep.cli", "report", str(report)], env=QUIET | {"TMPDIR": str(tmp_path)}
    )
    assert command.wait() == 0, command.output()
    assert "group 0 failed: FileNotFoundError: " in report.read_text()
    assert "Traceback (most recent call last)" in report.read_text()


FILLS_THE_DISK = """
import os, resource
resource.prlimit(os.getppid(), resource.RLIMIT_FSIZE, (8192, 8192))  # for its agent, at 8 kB
"""


def test_a_job_that_went_well_has_done_so_though_its_report_finds_no_room(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--replica-groups", "1", script(tmp_path, FILLS_THE_DISK)
    )
    assert agent.wait() == 0, agent.output()
    assert "this job's history cannot be saved" in stderr_of(agent)
    assert not list(tmp_path.glob("everstep-*/new-*"))


def test_a_crash_in_c_shows_the_line_of_the_script(spawn: Spawner, tmp_path: Path) -> None:
    path = script(tmp_path, "import ctypes\nctypes.string_at(0)")
    command = start_agent(spawn, tmp_path, *PLAIN, path, as_typed=True)
    assert command.wait() == 1
    assert f'File "{path}", line 2 in <module>' in stderr_of(command)
    assert last_line(command).startswith("ERROR signal 11 (SIGSEGV)")


@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [
        (("missing.py",), 90, "there is no script missing.py in "),
        pytest.param(
            ("-m", "missing.module"), 93, "No module named 'missing'", marks=pytest.mark.soak
        ),
        (("--no-python", "./missing"), 93, "./missing: [Errno 2] No such file or directory"),
    ],
    ids=["script", "module", "program"],
)
def test_a_missing_script_ends_the_job_at_once(
    spawn: Spawner, tmp_path: Path, arguments: tuple[str, ...], code: int, why: str
) -> None:
    agent = start_agent(spawn, tmp_path, *PLAIN, "--max-restarts", "5", *arguments)
    assert agent.wait() == code
    assert why in last_line(agent)
    assert "restart 1 of 5" not in stderr_of(agent)


TRAINS_ALONE = """
import os, sys, time
folder = sys.argv[1]
def is_there(name):
    return os.path.exists(os.path.join(folder, name))
if os.environ["REPLICA_GROUP_ID"] == "b":
    while not is_there("has trained"):
        time.sleep(0.005)
    import no_such_module
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap
net = torch.nn.Linear(4, 1)
with es.Manager(replica_groups=1) as manager:
    model, optimizer = wrap(manager, net)
    began_at = time.monotonic()
    while not is_there("end"):
        make_step(model, optimizer, torch.randn(8, 4))
        if time.monotonic() > began_at + 1.5:  # the lighthouse has heard of a step
            open(os.path.join(folder, "has trained"), "w").close()
"""


@pytest.mark.soak
def test_an_import_error_on_a_node_that_comes_late_ends_that_node_and_not_the_job(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = script(tmp_path, TRAINS_ALONE)
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--rdzv-id",
            "job",
            "--max-restarts",
            "5",
        )
        well, ill = (
            start_agent(spawn, tmp_path, *common, source, str(tmp_path), REPLICA_GROUP_ID=group)
            for group in "ab"
        )
        assert ill.wait(START_S) == 93
        (tmp_path / "end").touch()
        assert well.wait() == 0
    assert "group b died (ModuleNotFoundError" in stderr_of(well)


CATCHES = """
import os, signal
import everstep as es
for _ in range(2):
    try:
        with es.Manager():
            raise ValueError("caught")
    except ValueError:
        pass
with es.Manager():
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.soak
def test_an_exception_that_the_script_has_caught_is_not_the_cause_of_a_later_death(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, *PLAIN, script(tmp_path, CATCHES))
    assert agent.wait(START_S) == 1
    assert last_line(agent).startswith("ERROR signal 9 (SIGKILL), ")


SECOND_FAILS_AS_WELL = """
import atexit, os, signal, sys, time
raised = sys.argv[1]
def clean_up():
    open(raised, "w").close()
    # A SIGTERM that comes now would have ended this.
    told = signal.sigtimedwait([signal.SIGTERM], 1.0)
    print("cleaned up" if told is None else "was told to end", flush=True)
if os.environ["RANK"] == "0":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    atexit.register(clean_up)
    raise ValueError("bad record")
while not os.path.exists(raised):
    time.sleep(0.005)
sys.exit("the connection to rank 0 is lost")
"""


@pytest.mark.soak
def test_a_rank_that_has_raised_cleans_up_in_peace_and_is_the_root_cause_though_others_end_first(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = script(tmp_path, SECOND_FAILS_AS_WELL)
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--nproc-per-node", "2", source, str(tmp_path / "raised")
    )
    agent.expect_line("cleaned up")
    assert agent.wait() == 1
    said = stderr_of(agent)
    (line,) = incidents(agent)
    assert line.startswith("a worker died (rank 0: ValueError: bad record, script.py:12, ")
    root_cause = said.partition("Root Cause (first observed failure):")[2]
    assert "cause     : ValueError: bad record, script.py:12" in root_cause
    assert "rank      : 0 (local_rank: 0)" in root_cause


NEVER_CLEAN = """
import atexit, os, signal, sys, time
def clean_up():
    open(sys.argv[1], "w").close()
    signal.pause()
if os.environ["RANK"] == "0":
    atexit.register(clean_up)
    raise ValueError("bad record")
while not os.path.exists(sys.argv[1]):
    time.sleep(0.005)
sys.exit(5)
"""


@pytest.mark.soak
def test_cleaning_up_takes_no_longer_than_the_shutdown_timeout(
    spawn: Spawner, tmp_path: Path
) -> None:
    arguments = (*PLAIN, "--nproc-per-node", "2", "--shutdown-timeout", "1")
    source = script(tmp_path, NEVER_CLEAN)
    agent = start_agent(spawn, tmp_path, *arguments, source, str(tmp_path / "raised"))
    assert agent.wait() == 1
    assert "cause     : ValueError: bad record, script.py:8" in stderr_of(agent)


def test_the_final_report_names_the_logs_of_the_root_cause(spawn: Spawner, tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    source = script(tmp_path, "raise ValueError('bad record')")
    agent = start_agent(spawn, tmp_path, *PLAIN, "--log-dir", str(logs), "--redirects", "2", source)
    assert agent.wait() == 1
    found = re.search(r"log       : (.*)", stderr_of(agent))
    assert found is not None
    assert "ValueError: bad record" in Path(found[1]).read_text()
    assert f"host      : {os.uname().nodename}" in stderr_of(agent)


def test_groups_that_train_different_models_are_told_so_in_the_last_line(
    spawn: Spawner, tmp_path: Path
) -> None:
    source = "import everstep as es\nraise es.ReplicasDiffer('group 1 trains another model')"
    agent = start_agent(spawn, tmp_path, *PLAIN, "--max-restarts", "5", script(tmp_path, source))
    assert agent.wait() == 93
    assert last_line(agent).startswith(
        "ERROR ReplicasDiffer: group 1 trains another model, script.py:2, "
    )


TRAINS = """
import os, sys, time
import torch
import everstep as es
from tests.support.kit.loop import wrap

torch.set_num_threads(1)
group, restart = os.environ["REPLICA_GROUP_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"]
folder = sys.argv[1]
net = torch.nn.Linear(4, 1)

def wait_for(name):
    while not os.path.exists(os.path.join(folder, name)):
        time.sleep(0.005)

try:
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)
        alone = 0
        while not os.path.exists(os.path.join(folder, "end")):
            optimizer.zero_grad()
            if (group, restart) == ("1", "0") and manager.current_step() == 20:
                raise ValueError("bad record")
            model(torch.randn(8, 4)).square().mean().backward()
            result = optimizer.step()
            alone += result.participants == 1
            if result.step == 10 and result.participants == 2:
                open(os.path.join(folder, "went together"), "w").close()
            if alone == 20:
                open(os.path.join(folder, "continued"), "w").close()
            if alone >= 20 and result.participants == 2:
                open(os.path.join(folder, "end"), "w").close()
finally:
    if sys.exc_info()[0] is ValueError:
        wait_for("continued")  # as long as it takes: nobody ends this process
        os.write(1, b"cleaned up\\n")
os.write(1, b"done\\n")
"""


@pytest.mark.soak
def test_an_exception_in_one_group_is_one_line_and_the_others_continue_while_it_cleans_up(
    spawn: Spawner, tmp_path: Path
) -> None:
    arguments = ("--no-standby", "--replica-groups", "2", "--max-restarts", "10")
    command = start_agent(
        spawn, tmp_path, *arguments, script(tmp_path, TRAINS), str(tmp_path), as_typed=True
    )
    command.expect_line("cleaned up", START_S)
    for _ in range(2):
        command.expect_line("done", START_S)
    assert command.wait() == 0
    # The lines of workers begin with a bracket.
    logged = re.findall(r",\d+ ((?:INFO|WARNING) [^\[].*)", stderr_of(command))
    assert len(logged) == 2, logged  # the first says how to see the status
    pattern = (
        r"WARNING group 1 died \(ValueError: bad record, script\.py:23, [^ ]+\); "
        r"others went on after [\d.]+ m?s, 0 steps lost; restart 1 of 10"
    )
    assert re.fullmatch(pattern, logged[1]), logged


ONE_GROUP_FINISHES = """
import os, sys
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

last_restart, restarts_stopped = sys.argv[1:]
with es.Manager(min_replicas=1) as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    while True:
        groups = make_step(model, optimizer, torch.randn(8, 4)).participants
        if os.environ["REPLICA_GROUP_ID"] == "1" and groups == 2:
            if os.environ["TORCHELASTIC_RESTART_COUNT"] == last_restart:
                open(restarts_stopped, "w").close()
            os._exit(3)
        if groups == 1 and os.path.exists(restarts_stopped):
            break
"""


@pytest.mark.soak
@pytest.mark.parametrize(("restarts", "code"), [("1", 0), ("0", 1)])
def test_a_group_that_used_up_its_restarts_does_not_spoil_a_training_that_is_complete(
    spawn: Spawner, tmp_path: Path, restarts: str, code: int
) -> None:
    arguments = (*PLAIN, "--replica-groups", "2", "--max-restarts", restarts)
    command = (
        script(tmp_path, ONE_GROUP_FINISHES),
        restarts,
        str(tmp_path / "no longer restarted"),
    )
    agent = start_agent(spawn, tmp_path, *arguments, *command)
    assert agent.wait(2 * START_S) == code, agent.output()
    assert "ERROR group 1: exit code 3" in stderr_of(agent)
    assert last_line(agent) == "INFO group 0 finished: the training is complete"


CLEANS_UP_INSIDE = """
import os, sys, time
import torch
import everstep as es
from tests.support.kit.loop import wrap

torch.set_num_threads(1)
group, continued = os.environ["REPLICA_GROUP_ID"], sys.argv[1]
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    try:
        model, optimizer = wrap(manager, net)
        while not os.path.exists(continued):
            optimizer.zero_grad()
            if group == "1" and manager.current_step() == 20:
                raise ValueError("bad record")
            model(torch.randn(8, 4)).square().mean().backward()
            if optimizer.step().participants == 1 and manager.current_step() > 20:
                open(continued, "w").close()
    finally:
        while not os.path.exists(continued):
            time.sleep(0.005)
        os.write(1, f"group {group} cleaned up\\n".encode())
"""


@pytest.mark.soak
def test_cleaning_up_inside_the_manager_is_not_taken_for_a_hang(
    spawn: Spawner, tmp_path: Path
) -> None:
    """The others wait for it as long as for one that is stuck, and then continue. It is not killed for that."""
    source = script(tmp_path, CLEANS_UP_INSIDE)
    with Lighthouse.in_thread(LighthouseSettings(port=0, stuck_timeout_s=1.0)) as lighthouse:
        common = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job")
        groups = ("--replica-groups", "2", "--num-replica-groups", "2", "--node-rank", "0")
        agent = start_agent(spawn, tmp_path, *common, *groups, source, str(tmp_path / "continued"))
        agent.expect_line("group 1 cleaned up", START_S)
        assert agent.wait(START_S) == 1
    said = stderr_of(agent)
    assert "ERROR group 1: ValueError: bad record, script.py:16, " in said
    assert last_line(agent) == "INFO group 0 finished: the training is complete"


HANGS = """
import os, sys, threading
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap
def read_from_nfs():
    threading.Event().wait()
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    while True:
        result = make_step(model, optimizer, torch.randn(8, 4))
        if result.step == 20 and os.environ["REPLICA_GROUP_ID"] == "1":
            read_from_nfs()
"""


@pytest.mark.soak
def test_a_group_that_hangs_is_told_with_the_line_where_it_does(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = LighthouseSettings(port=0, stuck_timeout_s=1.0, stuck_kill_timeout_s=3.0)
    with Lighthouse.in_thread(settings) as lighthouse:
        common = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--replica-groups",
            "2",
            "--node-rank",
            "0",
        )
        agent = start_agent(
            spawn, tmp_path, *common, "--num-replica-groups", "2", script(tmp_path, HANGS)
        )
        wait_until(lambda: incidents(agent), START_S)
        assert "group 1 died (Hang: no progress for " in incidents(agent)[0]
        assert "manager.section(NAME):`, script.py:7, " in incidents(agent)[0]
        agent.kill(signal.SIGTERM)
        agent.wait(START_S)


def test_the_protocols_lines_are_there_for_who_asks(spawn: Spawner, tmp_path: Path) -> None:
    command = start_agent(
        spawn, tmp_path, *PLAIN, "--log-level", "debug", script(tmp_path, "pass"), as_typed=True
    )
    assert command.wait() == 0
    assert "rendezvous completed job=" in stderr_of(command)


@pytest.mark.soak
def test_the_death_of_a_node_is_one_line_on_the_others(spawn: Spawner, tmp_path: Path) -> None:
    source = script(tmp_path, TRAINS.replace('("1", "0")', "None"))
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--rdzv-id",
            "job",
            "--num-replica-groups",
            "2",
        )
        agents = [
            start_agent(spawn, tmp_path, *common, source, str(tmp_path), REPLICA_GROUP_ID=group)
            for group in "01"
        ]
        wait_until((tmp_path / "went together").exists, START_S)
        agents[1].kill(signal.SIGKILL)
        agents[1].wait()
        wait_until((tmp_path / "continued").exists, START_S)
        (tmp_path / "end").touch()
        assert agents[0].wait(START_S) == 0
    (line,) = incidents(agents[0])
    assert re.fullmatch(
        r"group 1 died \(its node cannot be reached\); others went on after [\d.]+ m?s, 0 steps lost",
        line,
    )


FORGETS_TO_STEP = """
import torch
import everstep as es
from tests.support.kit.loop import wrap
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    for _ in range(50):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
"""


@pytest.mark.soak
def test_a_step_that_is_forgotten_again_and_again_is_warned_of_once(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--replica-groups", "1", script(tmp_path, FORGETS_TO_STEP)
    )
    assert agent.wait(START_S) == 0
    assert stderr_of(agent).count("step() was never called") == 1
    assert "each has its own model" not in stderr_of(agent)


RESUMES = """
import sys
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap
torch.set_num_threads(1)
net = torch.nn.Linear(4, int(sys.argv[1]))
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    es.Checkpointer(manager, sys.argv[2], every_steps=1)
    while manager.current_step() < 3:
        make_step(model, optimizer, torch.randn(8, 4))
"""


@pytest.mark.soak
def test_a_checkpoint_of_another_model_ends_all_groups_and_the_last_line_says_what_to_do(
    spawn: Spawner, tmp_path: Path
) -> None:
    arguments = (
        "--standalone",
        "--replica-groups",
        "2",
        "--max-restarts",
        "5",
        script(tmp_path, RESUMES),
    )
    folder = str(tmp_path / "checkpoints")
    assert start_agent(spawn, tmp_path, *arguments, "1", folder).wait(START_S) == 0
    agent = start_agent(spawn, tmp_path, *arguments, "2", folder)
    # Each group has to fail three times, and each waits for the other before it reads.
    assert agent.wait(3 * START_S) == 90
    said = stderr_of(agent)
    assert (
        "was saved by another script, or before this one was changed: model.weight is"
        in last_line(agent)
    )
    assert "or use another directory for checkpoints, script.py:11, " in last_line(agent)
    assert "new-history" not in said
    assert said.count("Traceback") <= 2  # of each group, once

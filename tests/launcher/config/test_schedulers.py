"""What `everstep run` makes of the variables of Slurm and Kubernetes, and of a container's disk.

tests/clusters/ runs the same on the real schedulers.
"""

import os
import subprocess
from pathlib import Path

import pytest

from everstep.core.rendezvous.node_messages import GroupAssignment, RankPolicy
from everstep.errors import ConfigError
from everstep.launcher.config.automatic_groups import group_of_node
from everstep.launcher.config.settings import settings_of
from everstep.launcher.health.start_checks import check_start
from everstep.launcher.run import run as run_launcher
from everstep.launcher.workers.worker_variables import common_environment
from tests.launcher.config.typed import TOKEN, settings
from tests.support.kit.agents import QUIET, script, start_agent, stderr_of
from tests.support.processes import Spawner

AT_A_LIGHTHOUSE = "--lighthouse 127.0.0.1:1"


def batch_script(job: int, tasks: int = 1) -> dict[str, str]:
    return {
        "SLURM_JOB_ID": str(job),
        "SLURM_PROCID": "0",
        "SLURM_NODEID": "0",
        "SLURM_NTASKS": str(tasks),
    }


def step(job: int, task: int, tasks: int) -> dict[str, str]:
    numbers = {"SLURM_PROCID": str(task), "SLURM_NODEID": str(task)}
    of_step = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": str(tasks)}
    return batch_script(job, tasks) | numbers | of_step


@pytest.mark.parametrize(
    ("options", "environ", "groups"),
    [
        # Each Slurm job is a part of the training job.
        ("--replica-groups 1", batch_script(7), ("job-7",)),
        ("--replica-groups 1 --num-replica-groups 2", batch_script(7, tasks=8), ("job-7",)),
        ("--replica-groups 1 --num-replica-groups 2", step(8, 0, 1), ("job-8",)),
        ("--replica-groups 2 --num-replica-groups 4", batch_script(7), ("job-7-0", "job-7-1")),
        ("--replica-groups 1 --nnodes 2 --num-replica-groups 2", step(7, 0, 2), ("job-7",)),
        ("--replica-groups 1 --nnodes 2 --num-replica-groups 2", step(7, 1, 2), ("job-7",)),
        # One Slurm job has all groups.
        ("--replica-groups 2", batch_script(7), ("0", "1")),
        ("--replica-groups 1 --num-replica-groups 1", batch_script(7), ("0",)),
        ("--replica-groups 1", step(7, 0, 2), ("0",)),
        ("--replica-groups 1", step(7, 1, 2), ("1",)),
        ("--replica-groups 1 --nnodes 2", batch_script(7), ("0",)),
        # The user knows better.
        ("--replica-group-id a", batch_script(7), ("a",)),
        ("--replica-groups 1 --node-rank 3", batch_script(7), ("3",)),
    ],
)
def test_slurms_number_names_a_group_only_in_a_step_of_several_groups(
    options: str, environ: dict[str, str], groups: tuple[str, ...]
) -> None:
    assert settings(f"{AT_A_LIGHTHOUSE} {options} x.py", environ).replica_groups == groups


def test_jobs_of_one_node_each_are_not_all_the_first_node_of_a_world() -> None:
    found = settings("--nnodes 2 --master-addr other x.py", batch_script(7) | TOKEN)
    assert found.node.ranks is RankPolicy.PREVIOUS
    assert not found.endpoints.hosts_lighthouse
    by_number = "--rdzv-conf ranks=infrastructure x.py"
    assert settings(by_number, batch_script(7)).node.max_nodes == 1
    with pytest.raises(ConfigError, match="one `srun`"):
        settings(f"{AT_A_LIGHTHOUSE} --nnodes 2 {by_number}", batch_script(7))


@pytest.mark.parametrize(
    ("environ", "to_choose_from"),
    [
        ({"JOB_COMPLETION_INDEX": "0"}, 4),
        ({"JOB_COMPLETION_INDEX": "4"}, 0),  # a spare
        (step(7, 1, tasks=2), 4),
        (step(7, 1, tasks=4), 0),
        ({"PET_NODE_RANK": "0"}, 0),
    ],
)
def test_a_node_whose_number_another_may_have_can_take_any_free_group(
    environ: dict[str, str], to_choose_from: int
) -> None:
    found = settings(f"{AT_A_LIGHTHOUSE} --replica-groups 1 --num-replica-groups 4 x.py", environ)
    assert found.node.groups_to_choose_from == to_choose_from


def test_an_agent_warns_that_slurms_signal_misses_it_unless_it_is_a_step(
    caplog: pytest.LogCaptureFixture,
) -> None:
    in_salloc = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "2"}
    for environ in ({}, in_salloc, step(7, 0, 1)):
        check_start(settings("x.py", environ))
    assert not caplog.text
    check_start(settings("x.py", batch_script(7)))
    assert "not running in a step of Slurm job 7" in caplog.text
    assert "`srun everstep run ...`" in caplog.text


def test_an_agent_warns_when_slurm_gives_it_fewer_cpus_than_workers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    workers = len(os.sched_getaffinity(0)) + 1
    check_start(settings(f"--nproc-per-node {workers} x.py"))
    assert not caplog.text
    check_start(settings(f"--nproc-per-node {workers} x.py", step(7, 0, 1)))
    assert f"--cpus-per-task={workers}" in caplog.text


# No file can be made in /proc, not even by root.
WITH_A_READ_ONLY_ROOT = """
import tempfile
from everstep.cli import main
tempfile._candidate_tempdir_list = lambda: ["/proc"]
main()
"""


@pytest.mark.soak
@pytest.mark.parametrize("command", ["run -m anything", "status"])
def test_without_a_temporary_folder_a_command_says_what_to_mount(
    spawn: Spawner, command: str
) -> None:
    process = spawn(["-c", WITH_A_READ_ONLY_ROOT, *command.split()], env=QUIET)
    assert process.wait() == 90, process.output()
    assert "mount one on /tmp" in stderr_of(process)


@pytest.mark.parametrize(
    ("environ", "remedy"),
    [
        ({}, "no scheduler to notify"),
        ({"SLURMD_NODENAME": "n1", "PATH": "/nowhere"}, "put it on the PATH"),
        ({"KUBERNETES_SERVICE_HOST": "127.0.0.1"}, "set EVERSTEP_NODE_NAME"),
    ],
)
def test_cordoning_that_cannot_work_is_refused_at_the_start(
    environ: dict[str, str], remedy: str
) -> None:
    with pytest.raises(ConfigError, match=remedy):
        run_launcher(settings("--cordon-nodes 1 -m anything", environ | TOKEN))


@pytest.mark.soak
def test_a_node_that_the_user_may_not_drain_is_left_with_the_command_for_an_operator(
    spawn: Spawner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuses = script(tmp_path, "#!/bin/sh\necho 'Invalid user id' >&2; exit 1", "scontrol")
    Path(refuses).chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    options = ("--rdzv-id=night", "--cordon-nodes=1", "--health-check=echo '$(hot)'; exit 3")
    run = start_agent(spawn, tmp_path, *options, "--no-python", "/bin/true", as_typed=True)
    assert run.wait() == 92, run.output()
    assert (
        "could not be cordoned (Invalid user id): have an operator run `scontrol update "
        "NodeName=n1 State=DRAIN 'Reason=Everstep job night: health check: exit code 3: $(hot)'`"
    ) in stderr_of(run)


def test_a_pod_is_excluded_by_the_name_of_its_node_since_the_next_has_another_address() -> None:
    found = settings("--local-addr 10.1.2.3 x.py", {"EVERSTEP_NODE_NAME": "gpu-7"})
    assert found.node.machine_name == "gpu-7"


def test_a_line_may_begin_with_the_hosts_name(spawn: Spawner, tmp_path: Path) -> None:
    options = ("--tee=1", "--log-line-prefix-template=${hostname}:${rank}: ", "--no-python")
    run = start_agent(spawn, tmp_path, *options, "echo", "hello", as_typed=True)
    assert run.read_line() == f"{os.uname().nodename}:0: hello"
    assert run.wait() == 0


def test_bash_completes_the_options(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        settings_of(["--print-completion", "bash"], {})
    command = ["bash", "-c", f"{capsys.readouterr().out}complete -p everstep"]
    listed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert " --replica-groups " in listed


@pytest.mark.parametrize(
    ("options", "environ", "most"),
    [
        ("--replica-groups 2", step(7, 1, 3), "6"),
        ("--replica-groups 1 --nnodes 2", step(7, 1, 6), "3"),
        ("--replica-group-id gpu7", step(7, 1, 4), "4"),
        ("--replica-groups 2", batch_script(7), "2"),
        # The fourth node is a spare.
        ("--replica-groups 1 --num-replica-groups 3", step(7, 1, 4), None),
        # Other Slurm jobs have the other groups.
        ("--replica-groups 1", batch_script(7), None),
        ("--replica-groups 2", step(7, 1, 3) | {"EVERSTEP_MAX_REPLICA_GROUPS": "9"}, "9"),
    ],
)
def test_workers_are_told_how_many_groups_slurm_has_started(options, environ, most):
    found = settings_of([*f"{AT_A_LIGHTHOUSE} {options}".split(), __file__], environ)
    assert common_environment(found).get("EVERSTEP_MAX_REPLICA_GROUPS") == most


def test_workers_of_automatic_groups_are_told_the_most_nodes():
    options = f"{AT_A_LIGHTHOUSE} --replica-groups auto --nnodes 3:8"
    world = settings_of([*options.split(), __file__], {})
    variables = common_environment(group_of_node(world, GroupAssignment(1, 3)))
    assert (variables["NUM_REPLICA_GROUPS"], variables["EVERSTEP_MAX_REPLICA_GROUPS"]) == ("3", "8")

"""Workers that hang under a real agent: found, shown, ended, started again."""

import ast
import re
from pathlib import Path

import pytest

import everstep as es
from everstep.core.events import EventKind
from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import ask, job_status
from everstep.link.subscribe import line, target
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import ROOT, script, start_agent, stderr_of
from tests.support.processes import Spawner

PLAIN = ("--standalone", "--no-standby")

HANGS_ONCE = """
import os, threading
import everstep as es
restart, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
def stuck_layer():
    threading.Event().wait()
with es.section("step"):
    if restart == 0 and rank == 1:
        stuck_layer()
print("done", restart, rank, flush=True)
"""


def test_a_rank_that_hangs_shows_its_stacks_and_is_started_again(
    spawn: Spawner, tmp_path: Path
) -> None:
    """And the job's events say so."""
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        meet = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--rdzv-id",
            "job",
            "--nproc-per-node",
            "2",
        )
        limits = ("--max-restarts", "1", "--ft-rank-section-timeouts", "step:1")
        agent = start_agent(spawn, tmp_path, *meet, *limits, script(tmp_path, HANGS_ONCE))
        agent.expect_line("done 1")
        agent.expect_line("done 1")
        assert agent.wait() == 0
        with es.subscribe_events(
            lighthouse=lighthouse.address,
            job_id="job",
            after="oldest",
            follow=False,
            connect_timeout_s=5.0,
        ) as subscription:
            events = list(subscription)
    suspected, hung = (
        e for e in events if e.kind in (EventKind.RANK_SUSPECTED, EventKind.RANK_HUNG)
    )
    assert (suspected.kind, suspected.rank, suspected.section) == (
        EventKind.RANK_SUSPECTED,
        "rank 1",
        "step",
    )
    assert (hung.kind, hung.rank, hung.section) == (EventKind.RANK_HUNG, "rank 1", "step")
    assert 1.0 <= hung.age_s < 20.0
    assert "in stuck_layer" in hung.stacks
    assert "rank rank 1" in line(hung)
    said = stderr_of(agent)
    assert "rank 1 hangs at script.py:6: section 'step' open for" in said
    assert "in stuck_layer" in said


@pytest.mark.soak
@pytest.mark.cold
def test_a_hang_in_an_import_is_found_with_its_stacks(spawn: Spawner, tmp_path: Path) -> None:
    script(tmp_path, "import threading\nthreading.Event().wait()\n", "stuck_module.py")
    path = script(tmp_path, "import stuck_module")
    agent = start_agent(spawn, tmp_path, *PLAIN, "--ft-initial-rank-heartbeat-timeout", "1.5", path)
    assert agent.wait() == 1
    said = stderr_of(agent)
    assert "no heartbeat and no section" in said
    assert 'stuck_module.py", line 2 in <module>' in said


@pytest.mark.soak
def test_the_report_of_a_hang_is_in_the_ranks_own_log(spawn: Spawner, tmp_path: Path) -> None:
    arguments = (
        *PLAIN,
        "--max-restarts",
        "1",
        "--ft-rank-section-timeouts",
        "step:1",
        "--log-dir",
        str(tmp_path),
    )
    source = HANGS_ONCE.replace("rank == 1", "rank == 0")
    agent = start_agent(spawn, tmp_path, *arguments, "--redirects", "3", script(tmp_path, source))
    assert agent.wait() == 0
    (log,) = tmp_path.glob("*/attempt_0/0/stderr.log")
    assert "rank 0 hangs" in log.read_text()
    assert "in stuck_layer" in log.read_text()


ASKS = """
import threading
from everstep.monitor import RankMonitorClient, WorkloadAction, WorkloadControlRequest
client = RankMonitorClient()
client.init_workload_monitoring()
client.send_workload_control_request(WorkloadControlRequest(WorkloadAction.{action}, "a broken GPU"))
threading.Event().wait({wait})
"""


@pytest.mark.parametrize(
    ("action", "code"),
    [
        ("ShutdownWorkload", 93),
        ("ExcludeThisNode", 92),
        pytest.param("Continue", 0, marks=pytest.mark.soak),
    ],
)
def test_a_script_may_ask_its_launcher(
    spawn: Spawner, tmp_path: Path, action: str, code: int
) -> None:
    source = ASKS.format(action=action, wait="0.1" if action == "Continue" else "")
    agent = start_agent(spawn, tmp_path, *PLAIN, "--max-restarts", "3", script(tmp_path, source))
    assert agent.wait() == code
    assert f"rank 0 asks for {action}: a broken GPU" in stderr_of(agent)


@pytest.mark.soak
def test_an_excluded_node_is_turned_away_until_the_operator_admits_it(
    spawn: Spawner, tmp_path: Path
) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        meet = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job")
        asks = script(tmp_path, ASKS.format(action="ExcludeThisNode", wait=""))
        assert start_agent(spawn, tmp_path, *meet, asks).wait() == 92
        where = target(lighthouse=lighthouse.address, job_id="job")
        ((node, reason),) = job_status(where)["excluded_nodes"].items()
        assert "a broken GPU" in reason
        path = script(tmp_path, "print('runs', flush=True)")
        again = start_agent(spawn, tmp_path, *meet, path)
        assert again.wait() == 92
        admit = f"everstep nodes admit {node} --lighthouse {lighthouse.address} --job job"
        assert f"`{admit}`" in stderr_of(again)
        ask(where, "admit-node", node=node)
        with pytest.raises(es.ConfigError, match="is not excluded; excluded nodes: none"):
            ask(where, "admit-node", node=node)
        admitted = start_agent(spawn, tmp_path, *meet, path)
        admitted.expect_line("runs")
        assert admitted.wait() == 0


DIES_AT_ONE_STEP = """
import os, struct, sys
with open(os.environ["EVERSTEP_STEPS_FILE"], "r+b") as file:
    file.write(struct.pack("<QQ?", 1, 7, False))  # as a Manager does
print("died", flush=True)
sys.exit(3)
"""


def test_workers_that_die_at_one_step_again_and_again_are_no_longer_restarted(
    spawn: Spawner, tmp_path: Path
) -> None:
    arguments = (*PLAIN, "--max-restarts", "50", "--ft-max-no-progress-cycles", "2")
    agent = start_agent(spawn, tmp_path, *arguments, script(tmp_path, DIES_AT_ONE_STEP))
    assert agent.wait() == 93
    assert agent.stdout_path.read_text().count("died") == 3
    assert "2 attempts in a row ended without passing step 7" in stderr_of(agent)


@pytest.mark.soak
def test_a_world_that_uses_torch_is_watched_too(spawn: Spawner, tmp_path: Path) -> None:
    arguments = (
        "--standalone",
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "1",
        "--ft-rank-section-timeouts",
        "step:1",
    )
    agent = start_agent(spawn, tmp_path, *arguments, script(tmp_path, HANGS_ONCE))
    assert agent.wait(60.0) == 0
    assert "in stuck_layer" in stderr_of(agent)


FAILS_AGAIN_WHILE_IT_RESTARTS = """
import os, signal, sys, threading
import everstep as es
restart, rank = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), int(os.environ["RANK"])
if restart == 1 and rank == 0:
    if {again!r} == "hang":
        threading.Event().wait()  # before its first sign
    os.kill(os.getpid(), signal.SIGKILL)
if restart == 0 and rank == 0:
    signal.signal(signal.SIGTERM, lambda number, frame: threading.Event().wait())  # it does not go when it is asked to
with es.section("step"):
    if restart == 0 or (restart == 1 and {again!r} == "hang"):
        threading.Event().wait()
print("done", restart, rank, flush=True)
"""


@pytest.mark.soak
@pytest.mark.parametrize("again", ["hang", "kill"])
def test_a_second_failure_during_the_restart_after_a_hang_is_one_more_restart(
    spawn: Spawner, tmp_path: Path, again: str
) -> None:
    limits = ("--ft-rank-section-timeouts", "step:1", "--ft-initial-rank-heartbeat-timeout", "2")
    arguments = (
        *PLAIN,
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "2",
        "--shutdown-timeout",
        "1",
        *limits,
    )
    source = FAILS_AGAIN_WHILE_IT_RESTARTS.format(again=again)
    agent = start_agent(spawn, tmp_path, *arguments, script(tmp_path, source))
    agent.expect_line("done 2")
    agent.expect_line("done 2")
    assert agent.wait() == 0


@pytest.mark.cold
def test_what_a_script_leaves_in_atexit_is_how_its_rank_ended(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn,
        tmp_path,
        *PLAIN,
        script(tmp_path, "import atexit, os\natexit.register(os._exit, 7)\n"),
    )
    assert agent.wait() == 1
    assert "exitcode  : 7" in stderr_of(agent) or "exit code 7" in stderr_of(agent)


HANGS_IN_EVERY_WAY = """
import atexit, ctypes, multiprocessing, os, signal, threading, time
import everstep as es
restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
forever = threading.Event().wait
def sleeps_in_handler(number, frame): time.sleep(1000)
def sleeps_at_exit(): time.sleep(1000)
def loads_batches(): forever()
def holds_the_gil():
    while True: ctypes.PyDLL(None).sleep(1000)  # the signal that asks for the stacks interrupts it
es.heartbeat()
with es.section("step"):
    match restart:
        case 0: os.kill(os.getpid(), signal.SIGSTOP)
        case 1: holds_the_gil()
        case 2: signal.signal(signal.SIGTERM, sleeps_in_handler); os.kill(os.getpid(), signal.SIGTERM)
        case 3:
            child = multiprocessing.get_context("fork").Process(target=loads_batches)
            child.start()
            child.join()
        case 4: atexit.register(sleeps_at_exit)
if restart == 5: print("done", flush=True)
"""


@pytest.mark.soak
@pytest.mark.cold
def test_whatever_a_worker_hangs_in_it_is_shown_ended_and_started_again(
    spawn: Spawner, tmp_path: Path
) -> None:
    limits = (
        "--ft-rank-section-timeouts",
        "step:1",
        "--ft-stopped-timeout",
        "1",
        "--ft-rank-heartbeat-timeout",
        "2",
    )
    path = script(tmp_path, HANGS_IN_EVERY_WAY)
    agent = start_agent(spawn, tmp_path, *PLAIN, "--max-restarts", "5", *limits, path)
    agent.expect_line("done", 60.0)
    assert agent.wait() == 0
    said = stderr_of(agent)
    reports = [line for line in said.splitlines() if " WARNING rank 0 hangs" in line]
    assert len(reports) == 5
    assert all("section 'step' open for" in report for report in reports[1:4]), reports
    assert "stopped by a signal" in reports[0] or "section 'step' open for" in reports[0]
    assert "no heartbeat for" in reports[4]
    for function in ("holds_the_gil", "sleeps_in_handler", "loads_batches", "sleeps_at_exit"):
        assert f"in {function}" in said


DATA = """
import os, threading, torch
torch.set_num_threads(1)
class Model(torch.nn.Linear):
    steps = 0
    def forward(self, batch):
        self.steps += 1
        if self.steps == 25 and (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0"):
            stuck_layer()
        return super().forward(batch)
def stuck_layer():
    threading.Event().wait()
def build_model():
    return Model(8, 8)
def batches():
    return [torch.ones(4, 8) for _ in range(40)]
"""
FOR_NVIDIA = """
import argparse
import os
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
import nvidia_resiliency_ext.fault_tolerance as fault_tolerance
from data import batches, build_model

parser = argparse.ArgumentParser()
parser.add_argument("--checkpoint")
path = parser.parse_args().checkpoint
client = fault_tolerance.RankMonitorClient()
client.init_workload_monitoring()
client.start_section("setup")
dist.init_process_group("gloo")
model = DistributedDataParallel(build_model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
step = 0
if os.path.exists(path):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    client.load_state_dict(saved["client"])
    step = saved["step"]
client.end_section("setup")
for batch in batches()[step:]:
    client.start_section("step")
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    client.end_section("step")
    step += 1
    if step % 10 == 0:
        client.calculate_and_set_section_timeouts(["step"], calc_out_of_section=False, skip_if_not_ready=True)
        client.start_section("checkpoint")
        if dist.get_rank() == 0:
            torch.save({"model": model.state_dict(), "client": client.state_dict(), "step": step}, path)
        dist.barrier()
        client.end_section("checkpoint")
client.shutdown_workload_monitoring()
print(f"rank {dist.get_rank()} is done", flush=True)
dist.destroy_process_group()
"""


def documented(kind: str, number: int, changed: int = 0) -> str:
    """Return a block of the pages on hangs and on NVIDIA's tools, with its changes applied."""
    pages = ("docs/reference/timeouts.md", "docs/migrate/from-ft-launcher.md")
    text = "".join((ROOT / page).read_text() for page in pages)
    blocks = re.findall(rf"```{kind}\n(.*?)```", text, flags=re.DOTALL)
    lines = blocks[number].splitlines()
    assert sum(line.startswith("+") for line in lines) == changed
    return "\n".join(line[1:] if changed else line for line in lines if not line.startswith("-"))


def documented_script() -> str:
    return documented("diff", 0, changed=8)


def test_the_documented_script_is_changed_in_eight_lines_and_is_one() -> None:
    ast.parse(documented_script())


@pytest.mark.soak
def test_the_documented_script_is_hang_proof_without_a_setting(
    spawn: Spawner, tmp_path: Path
) -> None:
    script(tmp_path, DATA, "data.py")
    arguments = ("--standalone", "--nproc-per-node", "2", "--max-restarts", "1")
    agent = start_agent(
        spawn, tmp_path, *arguments, script(tmp_path, documented_script(), "train.py")
    )
    assert agent.wait(180.0) == 0
    assert agent.stdout_path.read_text().count("is done") == 2
    said = stderr_of(agent)
    assert "(timeout 1" in said
    assert (
        "it is waiting for rank 1, which is the cause" in said
        or "the others wait for rank 1" in said
    )
    assert "in stuck_layer" in said


@pytest.mark.soak
def test_an_ft_launcher_script_runs_after_renaming_the_command_and_the_import(
    spawn: Spawner, tmp_path: Path
) -> None:
    script(tmp_path, DATA, "data.py")
    their_import = "import nvidia_resiliency_ext.fault_tolerance as fault_tolerance"
    script(tmp_path, FOR_NVIDIA.replace(their_import, documented("diff", 2, changed=1)), "train.py")
    script(tmp_path, documented("yaml", 0), "cfg.yaml")
    command, *arguments = documented("diff", 1, changed=1).replace("\\\n", " ").split()
    assert (command, arguments.pop(0)) == ("everstep", "run")
    words = [
        str(tmp_path / word) if word in ("cfg.yaml", "train.py", "ckpt.pt") else word
        for word in arguments
    ]
    agent = start_agent(spawn, tmp_path, *words)
    assert agent.wait(240.0) == 0
    assert agent.stdout_path.read_text().count("is done") == 2
    said = stderr_of(agent)
    assert "in stuck_layer" in said
    limits = [
        float(limit)
        for limit in re.findall(r"section 'step' open for .* \(timeout ([0-9.]+) s\)", said)
    ]
    assert limits
    assert limits[0] < 60.0, "it was calculated from the steps, not the one that is given"


# What NVIDIA's example of sections calls, in its order: limits are calculated from what little there is.
SECTIONS = """
import json, os, pathlib, signal, sys
import torch, torch.distributed as dist
import everstep.monitor as fault_tolerance
state, checkpoint = pathlib.Path(sys.argv[1], "ft_state.json"), pathlib.Path(sys.argv[1], "checkpoint.pt")
restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
torch.set_num_threads(1)
dist.init_process_group("gloo")
client = fault_tolerance.RankMonitorClient()
client.init_workload_monitoring()
if state.exists():
    client.load_state_dict(json.loads(state.read_text()))
def update(sections, calc_out_of_section=False):
    client.calculate_and_set_section_timeouts(selected_sections=sections, calc_out_of_section=calc_out_of_section)
    if dist.get_rank() == 0:
        state.write_text(json.dumps(client.state_dict()))
    dist.barrier()
client.start_section("init")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
was_there = checkpoint.exists()
client.end_section("init")
if was_there:
    update(["init"])
for epoch in range(restart, 2):
    for _ in range(5):
        client.start_section("step")
        model(torch.randn(4, 8)).square().mean().backward()
        client.end_section("step")
    update(["step"])
    client.start_section("checkpoint")
    if dist.get_rank() == 0:
        torch.save(model.module.state_dict(), checkpoint)
    dist.barrier()
    client.end_section("checkpoint")
    update(["checkpoint"])
    if epoch == 0 and dist.get_rank() == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
update([], calc_out_of_section=True)
client.shutdown_workload_monitoring()
dist.destroy_process_group()
print("done", sorted(client.section_timeouts.section), client.section_timeouts.were_calculated, flush=True)
"""


@pytest.mark.soak
def test_the_calls_of_nvidias_example_of_sections_find_a_hang_and_continue(
    spawn: Spawner, tmp_path: Path
) -> None:
    config = tmp_path / "ft.yaml"
    config.write_text("# nothing yet\n")
    limits = (
        "--ft-param-cfg-path",
        str(config),
        "--ft-stopped-timeout=3",
        "--max-restarts=1",
        "--nproc-per-node=2",
    )
    agent = start_agent(spawn, tmp_path, *limits, script(tmp_path, SECTIONS), str(tmp_path))
    for _ in range(2):
        assert agent.expect_line("done", 120.0) == "done ['checkpoint', 'init', 'step'] True"
    assert agent.wait() == 0
    assert "rank 1 hangs" in stderr_of(agent)

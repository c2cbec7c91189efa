"""`everstep run` in place of `torchrun`, and nothing else: steps are shown, and hangs are named."""

import re
import signal
import sys

import pytest

from everstep.link.operate import ask
from tests.launcher.observed_job import PATIENCE_S, QUICK, lighthouse, start, summary_when, wait_for
from tests.launcher.workers import plain_scripts
from tests.launcher.workers.plain_scripts import line_of
from tests.support.kit.agents import script, start_agent, stderr_of

__all__ = ["lighthouse"]


# Files say when the script continues.
PAUSES = """
import os, pathlib, sys, time, torch

def pause(name):
    while not pathlib.Path(sys.argv[1], name).exists():
        time.sleep(0.01)  # pauses

weights = torch.nn.Parameter(torch.ones(1))
optimizers = [torch.optim.SGD([weights], lr=0.1) for _ in "GD"]
def train(steps):
    for optimizer in optimizers * steps:
        optimizer.step()

train(1)
if os.fork() == 0:
    train(1000)
    os._exit(0)
os.wait()
train(29)
pause("validated")
train(30)
pause("uploaded")
"""


@pytest.mark.soak
@pytest.mark.parametrize("has_upload", [False, True])
def test_a_long_validation_and_a_final_upload_are_reported_and_end_nothing(
    spawn, tmp_path, lighthouse, has_upload
):
    # If the hook's steps were heartbeats, these limits would kill the script.
    limits = ("--ft-rank-heartbeat-timeout", "0.2", "--ft-learned-mixed-timeout-floor", "0.2")
    path = script(tmp_path, PAUSES, "train.py")
    agent = start(spawn, tmp_path, lighthouse, *QUICK, *limits, path, str(tmp_path))
    where = r"rank 0 (hangs|is busy) at train\.py:[56]"
    # Two optimizers make one step, and a child's steps do not count.
    wait_for(agent, r"no step for \d+ s after step 30: rank 0 ")
    shown = summary_when(lighthouse, lambda summary: re.search(where, summary["why"]))
    assert (shown["step"], shown["script"]) == (30, f"{path} {tmp_path}")
    (tmp_path / "validated").touch()
    if has_upload:
        wait_for(agent, r"(?s)steps resumed.*after step 60: rank 0 ")
    (tmp_path / "uploaded").touch()
    assert agent.wait(PATIENCE_S) == 0
    ended = summary_when(lighthouse, lambda summary: summary["ending"])
    assert (ended["headline"], ended["step"]) == ("FINISHED", 60)


@pytest.mark.parametrize(
    ("kind", "ranks"),
    [
        pytest.param("ONE_PROCESS", 1, marks=pytest.mark.soak),
        pytest.param("DDP", 2, marks=pytest.mark.soak),
        pytest.param("FSDP", 2, marks=pytest.mark.soak),
        pytest.param("HUGGING_FACE", 2, marks=pytest.mark.extra),
        pytest.param("LIGHTNING", 2, marks=pytest.mark.extra),
    ],
)
def test_a_hang_is_named_with_file_and_line(spawn, tmp_path, lighthouse, kind, ranks):
    source = getattr(plain_scripts, kind)
    path = script(tmp_path, source, "train.py")
    agent = start(spawn, tmp_path, lighthouse, "--no-standby", "--nproc-per-node", str(ranks), path)
    where = f"rank {ranks - 1} hangs at train.py:{line_of(source)}"
    wait_for(agent, f"after step 30: {where}")
    assert all(f"stack of rank {rank}" in stderr_of(agent) for rank in range(ranks))
    if ranks > 1:
        where = rf"rank 0 is waiting in .*Rank 1 on .* is at train.py:{line_of(source)}"
    shown = summary_when(lighthouse, lambda summary: summary["state"] == "stalled")
    assert re.search(where, shown["why"])
    agent.kill(signal.SIGTERM)
    wait_for(agent, "SIGTERM")
    agent.kill(signal.SIGTERM)
    agent.wait(PATIENCE_S)


@pytest.mark.soak
def test_a_program_is_watched_too_and_a_call_that_holds_the_gil_is_not_disturbed(
    spawn, tmp_path, lighthouse
):
    holds = "__import__('ctypes').PyDLL(None).pause(); print('disturbed')"
    source = plain_scripts.ONE_PROCESS.replace(plain_scripts.HANGS, holds)
    path = script(tmp_path, source, "train.py")
    wrapper = ("--no-python", "sh", "-c", f"{sys.executable} -u {path}; exit 0")
    agent = start(spawn, tmp_path, lighthouse, *QUICK, *wrapper)
    wait_for(agent, f"rank 0 hangs at train.py:{line_of(source, holds)}")
    assert ask(lighthouse, "stop") == "the workers are asked to exit, and the job ends"
    assert agent.wait(PATIENCE_S) == 0
    assert "disturbed" not in agent.stdout_path.read_text()


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, 2])
def test_with_restart_on_hang_the_rank_that_hangs_is_ended_and_all_start_again(
    spawn, tmp_path, lighthouse, nodes
):
    again = "if os.environ['TORCHELASTIC_RESTART_COUNT'] == '1': raise SystemExit\ndist.init"
    source = plain_scripts.DDP.replace("dist.init", again)
    options = ("--restart-on-hang", "--nnodes", str(nodes), "--nproc-per-node", str(2 // nodes))
    path = script(tmp_path, source, "train.py")
    agents = [start(spawn, tmp_path, lighthouse, *QUICK, *options, path) for _ in range(nodes)]
    assert [agent.wait(PATIENCE_S) for agent in agents] == [0] * nodes
    said = "".join(map(stderr_of, agents))
    assert f"rank 1: hangs at train.py:{line_of(source)}: no step for" in said
    assert "restart 1 of 3" in said
    assert "Traceback" not in said


@pytest.mark.soak
def test_one_option_turns_it_off(spawn, tmp_path):
    source = """
import torch
from torch.optim.optimizer import _global_optimizer_post_hooks as hooks
print("hooks", len(hooks))
"""
    for options, hooks in [((), 1), (("--no-step-watch",), 0)]:
        agent = start_agent(
            spawn, tmp_path, "--no-standby", *options, script(tmp_path, source), as_typed=True
        )
        assert agent.expect_line("hooks", PATIENCE_S) == f"hooks {hooks}"
        assert agent.wait() == 0


@pytest.mark.soak
def test_a_compiled_optimizer_is_counted_and_compiles_as_often_as_without_the_watch(
    spawn, tmp_path
):
    source = """
import torch
weights = torch.nn.Parameter(torch.ones(3))
weights.grad = torch.ones(3)
optimizer = torch.optim.Adam([weights])
graphs = []
step = torch.compile(lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph)
for _ in range(30):
    step()
print("graphs", len(graphs))
"""
    lines = []
    for options in [("--no-step-watch",), ()]:
        agent = start_agent(
            spawn, tmp_path, "--no-standby", *options, script(tmp_path, source), as_typed=True
        )
        lines.append(agent.expect_line("graphs", PATIENCE_S))
        assert agent.wait(PATIENCE_S) == 0
        assert not re.search("Warning|recompile", stderr_of(agent))
    assert lines[0] == lines[1]
    why = spawn(["-m", "everstep.cli", "why"], env={"TMPDIR": str(tmp_path)})
    assert why.expect_line("FINISHED").startswith("FINISHED  step 30")
    assert why.wait() == 0


@pytest.mark.soak
def test_groups_are_warned_when_they_train_without_a_manager_and_not_when_they_only_load(
    spawn, tmp_path
):
    warning = "ERROR the replica groups do NOT train one model"
    groups = ("--no-standby", "--replica-groups", "2")
    agent = start_agent(spawn, tmp_path, *groups, script(tmp_path, "print('loads')"), as_typed=True)
    assert agent.wait() == 0
    assert warning not in stderr_of(agent)
    agent = start_agent(
        spawn, tmp_path, *groups, script(tmp_path, plain_scripts.ONE_PROCESS), as_typed=True
    )
    wait_for(agent, warning)
    agent.kill(signal.SIGTERM)
    agent.wait()

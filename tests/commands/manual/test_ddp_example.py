"""examples/ddp has a plain DDP script, and its port to each mode."""

import ast
import re

import pytest
import torch

from tests.commands.manual.guide import patched
from tests.commands.manual.snippets import ROOT, fences
from tests.support.kit.agents import script, start_agent, stderr_of

EXAMPLES = ROOT / "examples/ddp"
DEADLINE_S = 300.0
STEPS_PER_EPOCH = 128
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")

# A thread of Gloo may free its last tensor while Python finalizes, and that aborts the process.
PLAIN = f"""
import os, runpy
runpy.run_path("{EXAMPLES / "plain.py"}", run_name="__main__")
os._exit(0)
"""
# Group 1 dies at its first step. Group 0 takes slow steps until group 1 is back.
PORT_WITH_A_KILL = f"""
import os, runpy, signal, time
from pathlib import Path
from torch.optim.optimizer import register_optimizer_step_post_hook

is_back = Path("killed").exists()

def after_step(*_):
    if is_back:
        Path("rejoined").touch()
    elif os.environ["REPLICA_GROUP_ID"] == "1":
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif not Path("rejoined").exists():
        time.sleep(0.5)

register_optimizer_step_post_hook(after_step)
runpy.run_path("{EXAMPLES / "replica_groups.py"}", run_name="__main__")
"""


def code_of(source):
    """Return the statements after a script's docstring, without comments and blank lines."""
    return [ast.unparse(statement) for statement in ast.parse(source).body[1:]]


@pytest.mark.parametrize(
    ("page", "number", "example"),
    [
        ("docs/guides/port.md", 0, "replica_groups.py"),
        ("CHANGELOG.md", 0, "in_memory.py"),
    ],
)
def test_a_diff_of_the_manual_turns_the_plain_script_into_the_example(page, number, example):
    diff = fences(ROOT / page, "diff")[number].text
    result = patched((EXAMPLES / "plain.py").read_text(), diff)
    assert code_of(result) == code_of((EXAMPLES / example).read_text())


@pytest.mark.soak(release=True)
def test_the_port_continues_from_the_plain_scripts_file_and_trains_through_a_kill(
    spawn, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    options = ("--nproc-per-node=2", script(tmp_path, PLAIN, "plain.py"), "--epochs=2")
    plain = spawn([*TORCHRUN, *options])
    assert plain.wait(DEADLINE_S) == 0, plain.output()

    options = ("--nproc-per-node=2", script(tmp_path, PORT_WITH_A_KILL), "--epochs=5")
    port = start_agent(spawn, tmp_path, "--replica-groups=auto", *options, as_typed=True)
    assert port.wait(DEADLINE_S) == 0, port.output()
    assert "0 steps lost" in stderr_of(port)
    assert "this group is back" in stderr_of(port)

    pattern = r"epoch (\d+): loss (\S+)"
    printed = re.findall(pattern, plain.stdout_path.read_text() + port.stdout_path.read_text())
    assert [int(epoch) for epoch, _ in printed] == [0, 1, 2, 3, 4]
    losses = [float(loss) for _, loss in printed]
    assert losses == sorted(losses, reverse=True)
    saved = torch.load("checkpoint.pt")
    assert saved["progress"] == {"steps": 5 * STEPS_PER_EPOCH}
    assert saved["scheduler"]["last_epoch"] == 5

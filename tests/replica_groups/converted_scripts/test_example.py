"""examples/ddp has a plain DDP script and its port."""

import difflib

import pytest
import torch

from tests.replica_groups.converted_scripts.jobs import under_torchrun
from tests.support.kit.agents import ROOT

PLAIN = ROOT / "examples/ddp/plain.py"
PORTED = ROOT / "examples/ddp/ported.py"


def test_the_port_differs_only_in_the_lines_that_the_guide_shows():
    lines = difflib.ndiff(PLAIN.read_text().splitlines(), PORTED.read_text().splitlines())
    changes = [line[0] + line[2:] for line in lines if line[0] in "+-" and line[2:]]
    assert [line for line in changes if line[0] == "+"] == [
        "+import everstep as es",
        '+manager = es.init_process_group("nccl" if has_gpu else "gloo")',
        "+model = es.DistributedDataParallel(manager, model)",
        "+optimizer = es.Optimizer(manager, optimizer)",
        '+manager.register("progress", progress)',
        "+for epoch in manager.epochs(start_epoch, args.epochs):",
        "+    for _, (x, y) in manager.enumerate(loader):",
    ]
    assert len(changes) == 7 + 4
    assert set(changes) <= set((ROOT / "docs/guides/convert.md").read_text().splitlines())


def test_the_port_trains_the_weights_that_the_plain_script_does_under_torchrun(
    start, spawn, tmp_path
):
    log = start(PORTED, "--epochs=2", "--checkpoint", tmp_path / "ported.pt").wait().log
    under_torchrun(spawn, 2, PLAIN, "--epochs=2", "--checkpoint", tmp_path / "plain.pt")
    assert [line for line in log.splitlines() if "WARNING" in line] == []
    ported, plain = (torch.load(tmp_path / name) for name in ("ported.pt", "plain.pt"))
    torch.testing.assert_close(ported["model"], plain["model"])
    assert ported["scheduler"] == plain["scheduler"]


UNUSED = (
    "everstep.replica_groups.engine.evaluation",
    "everstep.replica_groups.engine.saving.emergency_saver",
    "everstep.replica_groups.engine.saving.step_listener",
    "everstep.inprocess",
    "everstep.replica_groups.engine.joining.catching_up",
    "everstep.replica_groups.engine.step.catch_up_hooks",
    "everstep.replica_groups.engine.loop.guessed_loop",
)
WITHOUT_FEATURES = f"""
import os, runpy, signal, sys, time
from pathlib import Path

class Missing:
    def find_spec(self, name, *_):
        if name.startswith({UNUSED}):
            raise ImportError(name)

assert not [name for name in sys.modules if name.startswith({UNUSED})]
sys.meta_path.insert(0, Missing())
from torch.optim.optimizer import register_optimizer_step_post_hook

is_back = Path("killed").exists()

def after_step(*_):
    if is_back:
        Path("rejoined").touch()
    elif os.environ["RANK"] == "1":
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif not Path("rejoined").exists():
        time.sleep(0.5)

register_optimizer_step_post_hook(after_step)
runpy.run_path("{PORTED}", run_name="__main__")
"""


@pytest.mark.cold
def test_the_port_survives_a_kill_without_the_code_of_features_that_it_does_not_use(
    start, tmp_path
):
    (tmp_path / "train.py").write_text(WITHOUT_FEATURES)
    log = start("train.py", "--epochs=4").wait().log
    assert (tmp_path / "rejoined").exists()
    assert "0 steps lost" in log
    assert "ImportError" not in log

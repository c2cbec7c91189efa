"""torchtitan's own trainer, in two replica groups that are killed, come back, are stopped and started again."""

import importlib.metadata
import importlib.util
import json
import os
import re
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.integrations.two_groups import BATCH, EPOCHS, SAMPLES, STEPS, assert_trained_alike, told
from tests.support import proc
from tests.support.kit.agents import QUIET, ROOT, script, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip(
        "torchtitan is not installed: `make test-extra` sees to it", allow_module_level=True
    )
if not importlib.metadata.version("torchtitan").startswith("0.3"):
    pytest.skip("test_torchtitan_engine.py is for this release", allow_module_level=True)

DEADLINE_S = 180.0  # importing torchtitan takes seconds, in each of four processes

ON_THE_CPU = """
import sys, types
import torch

if __name__ == "__main__":  # torchtitan trains on GPUs, and asks for this
    cpu = types.SimpleNamespace(**{name: getattr(torch.cpu, name) for name in dir(torch.cpu) if name[0] != "_"})
    cpu.get_device_name, cpu.memory_stats, cpu.current_device = lambda _: "CPU", lambda _: {}, lambda: 0
    cpu.get_device_properties = lambda _: types.SimpleNamespace(total_memory=1)
    cpu.reset_peak_memory_stats = cpu.empty_cache = lambda: None
    torch._utils._get_available_device_type, torch._utils._get_device_module = lambda: "cpu", lambda _: cpu
    torch.distributed.set_timeout = lambda *_: None  # newer than torch 2.13
    from torch.distributed.fsdp import FSDPModule
    divide = FSDPModule.set_gradient_divide_factor  # Gloo lacks the reduction that this asks for
    FSDPModule.set_gradient_divide_factor = lambda it, by: (divide(it, by), it.set_force_sum_reduction_for_comms(True))
    from torchtitan.train import main
    sys.exit(main())
"""
TRAIN = (
    ON_THE_CPU
    + """
import hashlib, json, os, signal
from dataclasses import dataclass, fields
from pathlib import Path
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.config import TrainingConfig
from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.llama3 import model_registry
from torchtitan.trainer import Trainer

class Counting(torch.utils.data.IterableDataset):
    def __init__(self, starts):
        self.starts = starts
    def __iter__(self):
        for start in self.starts:  # the first two say which one it is
            numbers = torch.cat([torch.tensor([start // 64, start % 64]), (torch.arange(15) + start) % 64])
            yield {"input": numbers[:-1], "positions": torch.arange(16)}, numbers[1:]

class Loader(ParallelAwareDataloader):
    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        epochs: int = 2
    def __init__(self, config, *, dp_world_size, dp_rank, local_batch_size, snapshot_every_n_steps, **_):
        starts = (config.epochs * [*range(480)])[dp_rank::dp_world_size]
        more = {"batch_size": local_batch_size, "snapshot_every_n_steps": snapshot_every_n_steps}
        super().__init__(Counting(starts), dp_rank, dp_world_size, **more)

class NoText(BaseTokenizer):
    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass
    def __init__(self, config, **_): pass
    def encode(self): pass
    def decode(self): pass
    def get_vocab_size(self): pass

class Watched(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        dies_at: int = 0
        diverges_at: int = 0
    seen = None
    def write(self, **what):
        with Path(self.config.dump_folder, os.environ["REPLICA_GROUP_ID"] + ".jsonl").open("a") as file:
            file.write(json.dumps(what) + "\\n")
    def train_step(self, batches):
        self.drawn = []  # what an earlier attempt at this step had drawn does not count
        super().train_step(batches)
        if self.step == self.config.diverges_at and os.environ["RANK"] == "1":
            next(self.model_parts[0].parameters()).detach().to_local().fill_(torch.nan)
    def post_dataloading_process(self, inputs, labels):
        self.drawn += (inputs["input"][:, 0] * 64 + inputs["input"][:, 1]).tolist()
        return super().post_dataloading_process(inputs, labels)
    def should_continue_training(self):
        if self.seen is None:
            self.write(began=self.step)
        elif self.step > self.seen:
            weights = torch.cat([p.detach().to_local().flatten() for p in self.model_parts[0].parameters()])
            digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
            (rate,) = self.lr_schedulers.get_metrics().values()
            self.write(step=self.step, samples=self.drawn, lr=rate, digest=digest)
        self.seen = self.step
        died = Path(self.config.dump_folder, "died")
        if 0 < self.step == self.config.dies_at and os.environ["REPLICA_GROUP_ID"] == "1" and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().should_continue_training()

def tiny():
    spec = model_registry("debugmodel")
    del spec.model.layers[1:]
    spec.model.layers[0].attention.inner_attention = ScaledDotProductAttention.Config()  # the others need a GPU
    return Watched.Config(
        model_spec=spec,
        tokenizer=NoText.Config(),
        dataloader=Loader.Config(),
        loss=CrossEntropyLoss.Config(global_vocab_size=2048),
        optimizer=default_adamw(lr=0.01),
        lr_scheduler=LRSchedulersContainer.Config(warmup_steps=0),
        training=TrainingConfig(
            local_batch_size=4, seq_len=16, steps=120, mixed_precision_param="float32", disable_cuda_graphs=True
        ),
        checkpoint=CheckpointManager.Config(enable=True, interval=50),
        activation_checkpoint=None,
    )
"""
)
# The group that has died ends the training, 20 steps after it has first contributed again.
UNTIL_IT_IS_BACK = """
class Returning(Watched):
    @dataclass(kw_only=True, slots=True)
    class Config(Watched.Config):
        pass
    def write(self, **what):
        counts = self._manager.participating_rank() is not None
        super().write(**what, counts=counts, shard=os.environ["RANK"])
        is_back = counts and self.step > self.config.dies_at and "step" in what
        last = Path(self.config.dump_folder, "last step")
        if is_back and (os.environ["REPLICA_GROUP_ID"], os.environ["RANK"]) == ("1", "0") and not last.exists():
            last.with_name("draft").write_text(str(self.step + 20))
            last.with_name("draft").rename(last)
    def should_continue_training(self):
        continues = super().should_continue_training()
        last = Path(self.config.dump_folder, "last step")
        return continues and not (last.exists() and self.step >= int(last.read_text()))

def rejoining():
    config = tiny()
    config.training.steps = config.dataloader.epochs = 10_000
    return Returning.Config(**{it.name: getattr(config, it.name) for it in fields(config)})
"""
SMALL_EXAMPLE = (
    ON_THE_CPU
    + """
from torchtitan.models.common.attention import ScaledDotProductAttention
from examples import torchtitan_bytes

def llama():
    config = torchtitan_bytes.llama()
    del config.model_spec.model.layers[1:]
    config.model_spec.model.layers[0].attention.inner_attention = ScaledDotProductAttention.Config()
    config.activation_checkpoint = None
    config.training.mixed_precision_param, config.training.disable_cuda_graphs = "float32", True
    config.training.local_batch_size, config.training.seq_len, config.metrics.log_freq = 2, 32, 1
    return config
"""
)

OURS = ("--module", "everstep.integrations.torchtitan", "--config", "script.tiny")


def start(spawn: Spawner, folder: Path, *settings: str, ranks: int = 1) -> Spawned:
    """Two groups. Neither trains without the other, so what happens does not depend on how fast a worker starts."""
    folder.mkdir(exist_ok=True)
    options = [
        "--replica-groups",
        "2",
        "--nproc-per-node",
        str(ranks),
        "--max-restarts",
        "3",
        script(folder, TRAIN),
    ]
    settings = (
        *OURS,
        "--min-replicas",
        "2",
        "--dump-folder",
        str(folder),
        "--debug.seed",
        "1",
        *settings,
    )
    return start_agent(spawn, folder, *options, *settings, OMP_NUM_THREADS="1")


def start_alone(spawn: Spawner, folder: Path, group: str, *settings: str) -> Spawned:
    """In this process, as torchrun would. It trains on the same data whatever its name."""
    environment = {
        "RANK": "0",
        "WORLD_SIZE": "1",
        "LOCAL_RANK": "0",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": "0",
    }
    env: Any = QUIET | environment | {"PYTHONPATH": str(ROOT / "src"), "REPLICA_GROUP_ID": group}
    return spawn(
        [script(folder, TRAIN), *settings, "--dump-folder", str(folder), "--debug.seed", "1"],
        env=env,
    )


def last_loss(agent: Spawned) -> float:
    """Of all samples in the last step that was logged."""
    losses = re.findall(r"step: *(\d+) .*?loss: +([0-9.]+)", agent.stdout_path.read_text())
    last = [float(loss) for step, loss in losses if int(step) == STEPS]
    assert len(last) == 2, losses
    return sum(last) / 2


def test_groups_train_one_model_through_a_kill_and_a_stop_and_each_sample_counts_once(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start(spawn, tmp_path, "--dies-at", "25", "--metrics.enable-tensorboard")
    wait_until(
        lambda: len([*tmp_path.glob("?.jsonl")]) == 2 and len(told(tmp_path, "step")[1]) > 60,
        DEADLINE_S,
    )
    agent.kill(signal.SIGTERM)
    assert agent.wait(DEADLINE_S) == 92, agent.output()
    again = start(spawn, tmp_path)
    assert again.wait(DEADLINE_S) == 0, again.output()
    first, rejoined, second = [line["began"] for line in told(tmp_path, "began")[1]]
    assert (first, rejoined) == (0, 25)
    assert 60 < second < STEPS
    drawn = assert_trained_alike(tmp_path)
    # its part of the data is the dead one's for a step more
    idle = told(tmp_path, "step")[1][25]["samples"]
    drawn.subtract(idle)
    assert max(drawn.values()) == EPOCHS, "no sample comes again"
    assert drawn.total() == SAMPLES * EPOCHS - BATCH
    saved = {it.parent.name for it in tmp_path.glob("checkpoint/*/.metadata")}
    assert saved == {"step-50", f"step-{second}", "step-100", f"step-{STEPS}"}
    assert len([*tmp_path.glob("tb/*/*")]) == 1, "one group logs"
    undisturbed = start(spawn, tmp_path / "calm", "--checkpoint.no-enable")
    assert undisturbed.wait(DEADLINE_S) == 0, undisturbed.output()
    assert last_loss(again) == pytest.approx(last_loss(undisturbed), rel=0.2)
    once_more = start(spawn, tmp_path)
    assert once_more.wait(DEADLINE_S) == 0, once_more.output()


def test_groups_of_two_ranks_train_one_sharded_model_through_a_kill(
    spawn: Spawner, tmp_path: Path
) -> None:
    """By what torch 2.13 has of torchtitan's ways to shard."""
    settings = [
        "--dies-at",
        "5",
        "--training.steps",
        "12",
        "--parallelism.spmd-backend",
        "partial_dtensor",
    ]
    agent = start(spawn, tmp_path, *settings, ranks=2)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert {line["began"] for line in told(tmp_path, "began")[1]} == {0, 5}
    one, other = (
        [{line["digest"] for line in own if line["step"] == step} for step in range(1, 13)]
        for own in told(tmp_path, "step")
    )
    assert [len(shards) for shards in one] == [2] * 12
    assert all(theirs <= shards for shards, theirs in zip(one, other, strict=True))
    assert other[-1] == one[-1]
    steps = told(tmp_path, "step")
    steps[1] = [
        line for line in steps[1] if line["step"] != 6
    ]  # its part of the data is the dead one's for a step more
    drawn = [number for own in steps for line in own for number in line["samples"]]
    assert len(set(drawn)) == len(drawn), "no sample comes twice"


def test_weights_with_nan_in_one_shard_are_saved_aside_and_the_next_job_goes_back(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = ["--training.steps", "4", "--checkpoint.interval", "2"]
    settings += ["--parallelism.spmd-backend", "partial_dtensor"]
    agent = start(spawn, tmp_path, *settings, "--diverges-at", "4", ranks=2)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    folder = tmp_path / "checkpoint"
    saved = {str(it.parent.relative_to(folder)) for it in folder.rglob(".metadata")}
    assert saved == {"step-2", "not-finite/step-4"}
    again = start(spawn, tmp_path, *settings, ranks=2)
    assert again.wait(DEADLINE_S) == 0, again.output()
    assert told(tmp_path, "began")[0][-1]["began"] == 2


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_group_that_rejoins_catches_up_while_the_other_trains_on(
    spawn: Spawner, tmp_path: Path, ranks: int
) -> None:
    options = ["--replica-groups", "2", "--nproc-per-node", str(ranks), "--max-restarts", "1"]
    options += [script(tmp_path, TRAIN + UNTIL_IT_IS_BACK), *OURS[:-1], "script.rejoining"]
    options += ["--dump-folder", str(tmp_path), "--dies-at", "5"]
    options += ["--parallelism.spmd-backend", "partial_dtensor"] if ranks > 1 else []
    agent = start_agent(spawn, tmp_path, *options, OMP_NUM_THREADS="1", EVERSTEP_JOIN=None)
    assert agent.wait(2 * DEADLINE_S) == 0, agent.output()
    stayed, rejoined = told(tmp_path, "step")
    last_step = int((tmp_path / "last step").read_text())
    assert stayed[-1]["step"] == rejoined[-1]["step"] == last_step
    assert not all(line["counts"] for line in rejoined)
    after = {(it["step"], it["shard"]): (it["digest"], it["lr"]) for it in stayed}
    assert len(after) == last_step * ranks
    for line in rejoined:
        if line["counts"]:
            assert (line["digest"], line["lr"]) == after[line["step"], line["shard"]]


def test_the_example_learns_through_a_kill(spawn: Spawner, tmp_path: Path) -> None:
    source = script(tmp_path, SMALL_EXAMPLE)
    options = ["--replica-groups", "2", "--max-restarts", "3", source, *OURS[:-1], "script.llama"]
    settings = ["--min-replicas", "2", "--dump-folder", str(tmp_path), "--training.steps", "20"]
    agent = start_agent(spawn, tmp_path, *options, *settings, OMP_NUM_THREADS="1")
    wait_until(lambda: "step:  5 " in agent.stdout_path.read_text(), DEADLINE_S)
    workers = [
        it for it in proc.descendants(agent.pid) if f"-u {source}" in proc.command_line(it.pid)
    ]
    os.kill(workers[0].pid, signal.SIGKILL)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    losses = [
        float(loss) for loss in re.findall(r"loss: +([0-9.]+)", agent.stdout_path.read_text())
    ]
    assert min(losses[-4:]) < losses[0] - 2
    assert (tmp_path / "checkpoint/step-20/.metadata").exists()


def test_alone_it_trains_as_torchtitan_does(spawn: Spawner, tmp_path: Path) -> None:
    settings = [
        "--training.steps",
        "10",
        "--training.global-batch-size",
        "8",
        "--checkpoint.no-enable",
    ]
    for trains in (
        start_alone(spawn, tmp_path, "0", *OURS, *settings),
        start_alone(spawn, tmp_path, "1", "--module", "script", "--config", "tiny", *settings),
    ):
        assert trains.wait(DEADLINE_S) == 0, trains.output()
    ours, own = told(tmp_path, "step")
    assert ours == own
    assert len(own) == 10
    refused = start_alone(spawn, tmp_path, "2", *OURS[:-1], "tiny")
    assert refused.wait(DEADLINE_S) == 1
    assert "--config tiny lacks the module" in stderr_of(refused)


def test_it_writes_torchtitans_seed_checkpoint(spawn: Spawner, tmp_path: Path) -> None:
    writes = start_alone(spawn, tmp_path, "0", *OURS, "--checkpoint.create-seed-checkpoint")
    assert writes.wait(DEADLINE_S) == 0, writes.output()
    assert (tmp_path / "checkpoint/step-0/.metadata").exists()


def test_with_diloco_groups_agree_after_each_average_and_learn_through_a_kill(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = [
        "--dies-at",
        "25",
        "--training.steps",
        "40",
        "--checkpoint.no-enable",
        "--metrics.log-freq",
        "1",
    ]
    agent = start(spawn, tmp_path, *settings, "--semi-sync-method", "diloco", "--sync-steps", "10")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert [line["began"] for line in told(tmp_path, "began")[1]] == [0, 20], (
        "it returns to the last average"
    )
    one, other = ({line["step"]: line for line in own} for own in told(tmp_path, "step"))
    assert [step for step in range(1, 41) if one[step]["digest"] == other[step]["digest"]] == [
        10,
        20,
        30,
        40,
    ]
    for own in (one, other):
        assert [own[step]["lr"] for step in range(1, 41)] == pytest.approx(
            [0.01 * (1 - n / 40) for n in range(1, 41)]
        )
    losses = [
        float(loss) for loss in re.findall(r"loss: +([0-9.]+)", agent.stdout_path.read_text())
    ]
    assert max(losses[-4:]) < losses[0] - 2


def test_with_diloco_a_job_resumes_from_a_checkpoint_as_if_nothing_had_been(
    spawn: Spawner, tmp_path: Path
) -> None:
    settings = [
        *OURS,
        "--semi-sync-method",
        "diloco",
        "--sync-steps",
        "5",
        "--checkpoint.interval",
        "10",
    ]
    first = start_alone(spawn, tmp_path, "0", *settings, "--training.steps", "20")
    assert first.wait(DEADLINE_S) == 0, first.output()
    shutil.rmtree(tmp_path / "checkpoint/step-20")
    again = start_alone(spawn, tmp_path, "0", *settings, "--training.steps", "20")
    assert again.wait(DEADLINE_S) == 0, again.output()
    steps = [
        line
        for line in map(json.loads, (tmp_path / "0.jsonl").read_text().splitlines())
        if "step" in line
    ]
    assert len(steps) == 30
    assert steps[20:] == steps[10:20]
    refused = start_alone(spawn, tmp_path, "0", *settings, "--training.steps", "22")
    assert refused.wait(DEADLINE_S) == 1
    assert "the groups average after every 5 steps: training.steps" in stderr_of(refused)

"""A loop on Hugging Face's Accelerator, in two replica groups that are killed, come back, and are started again."""

import importlib.util
import json
from pathlib import Path
from typing import Any

import pytest
import torch

from everstep.errors import ConfigError
from everstep.integrations.accelerate import prepare
from tests.integrations.two_groups import EPOCHS, STEPS, assert_trained_once, told
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner

pytestmark = pytest.mark.extra

if importlib.util.find_spec("accelerate") is None:
    pytest.skip(
        "accelerate is not installed: `make test-extra` sees to it", allow_module_level=True
    )

DEADLINE_S = 180.0  # importing a trainer takes seconds, in each of four processes, on two cores

TRAIN = """
import hashlib, json, os, signal, sys
from pathlib import Path
import torch
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration
from everstep.integrations.accelerate import prepare

folder, group, settings = Path(sys.argv[1]), os.environ["REPLICA_GROUP_ID"], json.loads(sys.argv[2])

def write(**what):
    with (folder / f"{group}.jsonl").open("a") as file:
        file.write(json.dumps(what) + "\\n")

def dataset(size):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return [(x[i], x[i].sum(), i) for i in range(size)]

saves = ProjectConfiguration(str(folder), automatic_checkpoint_naming=True)
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, log_with="tensorboard", project_config=saves)
manager = prepare(accelerator, min_replicas=2)
accelerator.init_trackers("run", config={"lr": 0.01})
torch.manual_seed(settings.get("weights", int(group)))  # each group would begin with its own
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))
loader = torch.utils.data.DataLoader(dataset(480), batch_size=2, shuffle=True)
held_out = torch.utils.data.DataLoader(dataset(37), batch_size=8)
optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, len(loader) * 2 // 2)
net, optimizer, loader, held_out, scheduler = accelerator.prepare(net, optimizer, loader, held_out, scheduler)
if (folder / "checkpoints").exists():
    accelerator.load_state()
drawn = []
for epoch in loader.epochs(settings.get("epochs", 2)):
    write(began=manager.current_step(), epoch=epoch)
    net.train()
    for x, y, numbers in loader:
        drawn += numbers.tolist()
        before = manager.current_step()
        with accelerator.accumulate(net):
            loss = torch.nn.functional.mse_loss(net(x).squeeze(1), y)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(net.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step = manager.current_step()
            if step > before:
                weights = torch.cat([p.detach().flatten() for p in net.parameters()]).numpy().tobytes()
                digest = hashlib.sha256(weights).hexdigest()
                write(step=step, samples=drawn, lr=scheduler.get_last_lr()[0], digest=digest)
                accelerator.log({"loss": loss.item()}, step=step)
            drawn = []
            if step == settings.get("dies_at") and group == "0" and not (folder / "died").exists():
                (folder / "died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
    net.eval()
    with torch.no_grad():
        found = [accelerator.gather_for_metrics((net(x).squeeze(1) - y) ** 2) for x, y, _ in held_out]
    write(evaluated=manager.current_step(), loss=torch.cat(found).mean().item(), count=sum(map(len, found)))
    write(saved=manager.current_step(), writes=accelerator.save_state() is not None)
accelerator.end_training()
"""


def start(spawn: Spawner, folder: Path, **settings: Any) -> Spawned:
    """Two groups. Neither trains without the other, so what happens does not depend on how fast a worker starts."""
    folder.mkdir(exist_ok=True)
    options = [
        "--replica-groups",
        "2",
        "--max-restarts",
        "2",
        script(folder, TRAIN),
        str(folder),
        json.dumps(settings),
    ]
    return start_agent(spawn, folder, *options, OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")


def test_a_group_is_killed_and_rejoins_and_both_reach_the_loss_of_an_undisturbed_run(
    spawn: Spawner, tmp_path: Path
) -> None:
    """The job is stopped between its epochs, too, and resumes from the checkpoint."""
    for settings in ({"epochs": 1, "dies_at": 25, "weights": 0}, {"epochs": EPOCHS}):
        agent = start(spawn, tmp_path, **settings)
        assert agent.wait(DEADLINE_S) == 0, agent.output()
        assert "Traceback" not in stderr_of(agent)
    assert_trained_once(tmp_path)
    began = [[line["began"] for line in own] for own in told(tmp_path, "began")]
    assert began == [[0, 25, STEPS // 2], [0, STEPS // 2]]
    one, other = told(tmp_path, "evaluated")
    assert one == other
    assert [line["count"] for line in one] == [37, 37]
    saves = [line["saved"] for own in told(tmp_path, "saved") for line in own if line["writes"]]
    # Group 1 writes the first, since a group that has rejoined is not the main one.
    assert sorted(saves) == [STEPS // 2, STEPS]
    assert len([*tmp_path.glob("checkpoints/checkpoint_*/everstep.json")]) == 2
    undisturbed = start(spawn, tmp_path / "calm", weights=0)
    assert undisturbed.wait(DEADLINE_S) == 0, undisturbed.output()
    # The batch that the dead group was at comes a step later.
    assert one[-1]["loss"] == pytest.approx(
        told(tmp_path / "calm", "evaluated")[0][-1]["loss"], rel=0.2
    )


def test_what_would_go_wrong_is_refused() -> None:
    accelerator = importlib.import_module("accelerate").Accelerator(cpu=True)
    prepare(accelerator)
    loader = accelerator.prepare(
        torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.zeros(1)))
    )
    with pytest.raises(ConfigError, match=r"write `for epoch in loader\.epochs"):
        next(iter(loader))
    accelerator.prepare(torch.nn.Linear(1, 1))
    with pytest.raises(ConfigError, match=r"before accelerator\.prepare"):
        prepare(accelerator)


def test_what_is_registered_for_checkpointing_is_part_of_the_jobs_state(caplog) -> None:
    accelerator = importlib.import_module("accelerate").Accelerator(cpu=True)
    manager = prepare(accelerator)
    average = torch.optim.swa_utils.AveragedModel(torch.nn.Linear(1, 1))

    class Pickled(torch.nn.Module):
        def get_extra_state(self):
            return Path()

    accelerator.register_for_checkpointing(average, Pickled())
    state = manager._engine.live_state.save()
    torch.testing.assert_close(state["custom.0"], dict(average.state_dict()))
    assert "custom.1" not in state
    assert "a rejoining group keeps its own Pickled" in caplog.text


COUNTS_BY_ITSELF = """
import os, signal, sys
from pathlib import Path
import torch
from accelerate import Accelerator
from everstep.integrations.accelerate import prepare
from tests.support.waiting import wait_until

folder, group = Path(sys.argv[1]), os.environ["REPLICA_GROUP_ID"]
accelerator = Accelerator(cpu=True)
manager = prepare(accelerator, join="wait")
net = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.randn(100, 4))
net, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters()), loader)
completed_steps = 0
for epoch in loader.epochs(1):
    for x in loader:
        accelerator.backward(net(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        completed_steps += 1
        accelerator.save_state(folder / f"step_{completed_steps}")
        if (group, completed_steps) == ("0", 3) and not (folder / "died").exists():
            (folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if (group, completed_steps) == ("1", 5):
            replica = manager._engine.participant.session.runtime.replica
            with manager.section("return"):
                wait_until(lambda: replica.does_proposal_await_boundary or replica.lets_in, 150)
        if completed_steps >= 12:
            break
"""


def test_without_end_training_a_rejoined_group_ends_with_the_job_and_overwrites_nothing(
    spawn: Spawner, tmp_path: Path
) -> None:
    path = script(tmp_path, COUNTS_BY_ITSELF)
    options = ["--replica-groups=2", "--max-restarts=1", "--no-standby", path, str(tmp_path)]
    agent = start_agent(spawn, tmp_path, *options, OMP_NUM_THREADS="1", CUDA_VISIBLE_DEVICES="")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "finished this job at step 12" in stderr_of(agent)
    for step in range(1, 13):
        assert json.loads((tmp_path / f"step_{step}/everstep.json").read_text())["step"] == step


GATHERS = """
import sys, torch
from accelerate import Accelerator
from everstep.integrations.accelerate import prepare

accelerator = Accelerator(cpu=True)
prepare(accelerator)
net = torch.nn.Linear(4, 4)
loaders = [torch.utils.data.DataLoader(torch.randn(16, 4), 4) for _ in range(2)]
optimizer = torch.optim.SGD(net.parameters())
net, optimizer, loader, validation = accelerator.prepare(net, optimizer, *loaders)
for epoch in loader.epochs(1):
    for x in loader:
        features = net(x)
        accelerator.gather({"loss": features.mean(), "each": features.mean(1, keepdim=True)})
        getattr(accelerator, sys.argv[1])(features.detach())
        accelerator.backward(features.square().mean())
        optimizer.step()
        optimizer.zero_grad()
        for x in validation:
            accelerator.gather(net(x))
    accelerator.gather(net(x))
accelerator.end_training()
"""


@pytest.mark.parametrize(("method", "code"), [("gather", 90), ("gather_for_metrics", 0)])
def test_only_a_gather_of_features_within_a_step_is_refused(spawn, tmp_path, method, code):
    options = ("--replica-groups=auto", "--nproc-per-node=2", "--no-standby")
    agent = start_agent(spawn, tmp_path, *options, script(tmp_path, GATHERS), method)

    assert agent.wait(DEADLINE_S) == code, stderr_of(agent)
    assert ("would not reach the other processes" in stderr_of(agent)) == bool(code)

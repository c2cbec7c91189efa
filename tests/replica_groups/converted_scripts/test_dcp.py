"""A script saves with torch.distributed.checkpoint, which would divide the writing among the ranks."""

import pytest
import torch
import torch.distributed.checkpoint as dcp

from tests.support.kit.agents import script

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")

SETUP = """
import json, os, signal, sys, torch, everstep as es
from pathlib import Path

manager = es.init_process_group("gloo", min_replicas=1)
import torch.distributed.checkpoint as dcp

net = torch.nn.Linear(4, 4)
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters()))


def say(event, **fields):
    print(json.dumps({"event": event, **fields}) + "\\n", end="")
"""
RESUMES = """
victim, place = int(sys.argv[1]), sys.argv[2]
has_rejoined = Path("died").exists()


def die_at(here):
    if (here, epoch, manager.rank) == (place, 1, victim):
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Writer(dcp.FileSystemWriter):
    def finish(self, metadata, results):
        die_at("save")
        super().finish(metadata, results)


if has_rejoined:
    dcp.load(net.state_dict(), checkpoint_id="epoch-0")
    say("loaded", bias=net.bias.tolist())
for epoch in manager.epochs(100_000):
    die_at("step")
    model(torch.ones(4)).sum().backward()
    result = optimizer.step()
    if epoch < 3:
        metadata = dcp.save(net.state_dict(), storage_writer=Writer(f"epoch-{epoch}"))
        assert sorted(metadata.state_dict_metadata) == ["bias", "weight"]
        say("saved", epoch=epoch, bias=net.bias.tolist())
    elif result.participants == 2:
        break
"""
CANNOT_SAVE = """
Path("file").touch()
for step in manager.steps(2):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    try:
        if step == 0:
            dcp.save(net.state_dict(), checkpoint_id="file/checkpoint")
        else:
            dcp.save({"loader": {f"rank{manager.rank}": 7}}, checkpoint_id="own")
    except (dcp.CheckpointException, es.ConfigError) as error:
        say(type(error).__name__, text=str(error))
"""


@pytest.mark.parametrize(
    ("victim", "place", "ranks"),
    [
        (1, "step", 1),
        pytest.param(0, "step", 1, marks=pytest.mark.soak),
        pytest.param(0, "save", 1, marks=pytest.mark.soak),
        pytest.param(0, "save", 2, marks=pytest.mark.soak),
    ],
)
def test_every_checkpoint_loads_whichever_rank_is_down(start, tmp_path, victim, place, ranks):
    job = start(script(tmp_path, SETUP + RESUMES), victim, place, ranks=ranks).wait()
    for epoch in range(3):
        state = {"weight": torch.empty(4, 4), "bias": torch.empty(4)}
        dcp.load(state, checkpoint_id=f"epoch-{epoch}")
        assert state["bias"].tolist() == job.said("saved", epoch=epoch)[0]["bias"]
    first = job.said("saved", epoch=0)[0]["bias"]
    assert [it["bias"] for it in job.said("loaded")] == [first] * ranks


@pytest.mark.soak
def test_all_ranks_learn_of_a_failed_save_and_keys_of_one_rank_are_refused(start, tmp_path):
    job = start(script(tmp_path, SETUP + CANNOT_SAVE)).wait()
    assert ["Not a directory" in it["text"] for it in job.said("CheckpointException")] == [True] * 2
    assert ["same keys" in it["text"] for it in job.said("ConfigError")] == [True] * 2
    assert "all_gather_object" in job.said("ConfigError")[0]["text"]
    assert not (tmp_path / "own").exists()

"""Both commands read from a bucket, and the export writes to one."""

import pytest
import torch

from tests.commands.checkpoints.trainings import training
from tests.support import s3_server
from tests.support.kit.agents import script, start_agent

pytestmark = pytest.mark.extra

DEADLINE_S = 240.0
BUCKET = f"s3://{s3_server.BUCKET}"
DOWNLOAD = "import fsspec, sys; fsspec.filesystem('s3').get(*sys.argv[1:], recursive=True)"
WITH_CHECKPOINTER = f"""
import torch, everstep as es
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.constant_(model.weight, 7)
with es.Manager() as manager:
    manager.register("model", model)
    es.Checkpointer(manager, "{BUCKET}/groups")
    for _ in manager.steps(1):
        assert manager.should_commit()
"""


@pytest.fixture(autouse=True)
def _server(tmp_path, monkeypatch):
    with s3_server.running(tmp_path) as server:
        for name, value in server.environment(key="user").items():
            monkeypatch.setenv(name, value)
        yield
        s3_server.end_clients()


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_model_goes_from_bucket_to_bucket_in_each_format(job, spawn, everstep, tmp_path):
    import torch.distributed.checkpoint as dcp
    from safetensors.torch import load_file

    # Its 80 MB need an upload in several parts.
    setup = """
    from torch.distributed.fsdp import fully_shard
    model = fully_shard(nn.Linear(5000, 4000, bias=False), mesh=dist.init_device_mesh("cpu", (2,)))
    """
    after = """
    torch.save({"weight": model.weight.full_tensor()}, f"expected{RANK}.pt")
    """
    source = training(setup, after=after, directory=f"{BUCKET}/run").replace("Adam", "SGD")
    job(source, options="--nproc-per-node 2").wait()

    (listed,) = everstep.listed(f"{BUCKET}/run", "--verify")
    assert (listed["step"], listed["is_verified"]) == (3, True)
    everstep("export", f"{BUCKET}/run", f"{BUCKET}/out")
    everstep("export", listed["url"], f"{BUCKET}/out/model.pt")
    everstep("export", f"{BUCKET}/run", f"{BUCKET}/out/dcp", "--format=dcp")
    assert "exists already" in everstep("export", f"{BUCKET}/run", f"{BUCKET}/out", code=90)

    out = tmp_path / "out"
    assert spawn(["-c", DOWNLOAD, f"{BUCKET}/out", str(out)]).wait(DEADLINE_S) == 0
    from_dcp = {"weight": torch.zeros(4000, 5000)}
    dcp.load(from_dcp, checkpoint_id=out / "dcp")
    for state in (load_file(out / "model.safetensors"), torch.load(out / "model.pt"), from_dcp):
        assert torch.equal(state["weight"], torch.load(tmp_path / "expected0.pt")["weight"])


def test_a_checkpointers_bucket_is_listed_and_exported(spawn, everstep, tmp_path):
    agent = start_agent(spawn, tmp_path, "--replica-groups=1", script(tmp_path, WITH_CHECKPOINTER))
    assert agent.wait(DEADLINE_S) == 0, agent.output()

    (listed,) = everstep.listed(f"{BUCKET}/groups", "--verify")
    everstep("export", listed["url"], tmp_path / "model.pt")

    assert (listed["step"], listed["objects"], listed["is_verified"]) == (1, ["model"], True)
    assert torch.load(tmp_path / "model.pt") == {"weight": 7}
    assert "there is nothing at" in everstep("checkpoints", f"{BUCKET}/other", code=90)
    assert "s3://missing/run cannot be" in everstep("checkpoints", "s3://missing/run", code=90)

"""A script that keeps torchrun's world reduces over NCCL."""

import pytest

from tests.gpu import EMULATED
from tests.replica_groups.converted_scripts.broadcast_load import check_loads_from_rank_0
from tests.replica_groups.converted_scripts.collective_results import check_forms, results_among
from tests.replica_groups.converted_scripts.conftest import start
from tests.replica_groups.converted_scripts.jobs import SCRIPT
from tests.support.kit.agents import script

__all__ = ["start"]

pytestmark = EMULATED


@pytest.mark.parametrize("ranks", [1, 2])
def test_each_form_of_collective_gives_torchs_result_or_an_error(start, monkeypatch, ranks):
    check_forms(start, monkeypatch, ranks)


@pytest.mark.parametrize("ranks", [1, 2])
def test_rank_0_dies_and_rejoins_in_a_script_that_chooses_its_gpu_late(start, tmp_path, ranks):
    command = ("--job-ranks", "--no-standby", SCRIPT, tmp_path, "--dies=0@1", "--until-back")
    job = start(*command, ranks=ranks).wait()
    size = 2 * ranks
    job.weights(size)
    (while_down,) = job.said("iteration", rank=ranks, number=1)
    assert while_down["results"] == results_among(range(ranks, size), size)
    for said in job.said("setup") + job.said("end"):
        assert said["results"] == results_among(range(size), size)


def test_a_state_that_is_broadcast_into_a_meta_model_arrives_on_the_gpu(start, tmp_path):
    check_loads_from_rank_0(start, tmp_path, "cuda")


ENDS_AT_EXIT = """
import atexit, os, threading
import torch
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
manager = es.init_process_group("nccl", min_replicas=1)
model = es.DistributedDataParallel(manager, torch.nn.Linear(2, 2).cuda())
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
es.Checkpointer(manager, "checkpoints")
for _ in manager.steps(3):
    model(torch.ones(2).cuda()).sum().backward()
    optimizer.step()
"""


@pytest.mark.cold
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_script_leaves_and_saves_at_its_exit(start, tmp_path, ranks):
    job = start(script(tmp_path, ENDS_AT_EXIT), ranks=ranks).wait()
    assert "Traceback" not in job.log, job.log
    assert list(tmp_path.glob("checkpoints/step-*3/.metadata")), job.log

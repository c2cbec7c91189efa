"""A sample gives NaN on an emulated GPU."""

import pytest

from tests.gpu import EMULATED
from tests.gpu.jobs import DEADLINE_S
from tests.support.kit.agents import script, start_agent, stderr_of

pytestmark = EMULATED

SCRIPT = """
import os, sys, torch
import everstep as es

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
data = torch.ones(64, 4, dtype=getattr(torch, sys.argv[1]))
data[18] = torch.nan
with es.Manager(backend="nccl") as manager:
    model = es.DistributedDataParallel(manager, torch.nn.Linear(4, 1).to("cuda", data.dtype))
    sgd = torch.optim.SGD(model.parameters())
    optimizer = es.Optimizer(manager, sgd, skip_nonfinite=False if sys.argv[2] == "commit" else None)
    sampler = es.DistributedSampler(manager, data, batch_size=2, shuffle=False)
    for x in sampler.batches(torch.utils.data.DataLoader(data, batch_sampler=sampler)):
        optimizer.zero_grad()
        is_late = sys.argv[2] in ("changed", "clipped", "spread", "replaced") and x.isnan().any()
        model((x.nan_to_num() if is_late else x).cuda()).sum().backward()
        if is_late and sys.argv[2] in ("changed", "clipped"):
            model.module.weight.grad /= 0
        elif is_late and sys.argv[2] == "replaced":
            model.module.weight.grad = model.module.weight.grad / 0
        if sys.argv[2] == "clipped":
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        elif sys.argv[2] == "spread":
            other = torch.nn.Parameter(torch.ones(1, device="cuda"))
            other.grad = torch.full_like(other, torch.nan if is_late else 0)
            torch.nn.utils.clip_grad_norm_([*model.parameters(), other], 1.0)
        if sys.argv[2] == "die" and x.isnan().any() and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), 9)
        optimizer.step()
    assert sys.argv[2] == "commit" or model.module.weight.isfinite().all()
"""


def log_of(spawn, folder, ranks, *arguments):
    options = ["--replica-groups", "2", "--nproc-per-node", str(ranks), "--no-standby"]
    options += ["--max-restarts", "1"] if "die" in arguments else []
    job = start_agent(spawn, folder, *options, script(folder, SCRIPT), *arguments, as_typed=True)
    assert job.wait(DEADLINE_S) == 0, stderr_of(job)
    return stderr_of(job)


@pytest.mark.parametrize(("dtype", "ranks"), [("bfloat16", 1), ("float32", 2)])
def test_its_batch_is_skipped(spawn, tmp_path, dtype, ranks):
    log = log_of(spawn, tmp_path, ranks, dtype, "skip")
    assert log.count("skipped at step") == 1
    assert ": samples 18, 19, which failed on group" in log
    assert "diverged" not in log


@pytest.mark.parametrize(
    "how", ["changed", "clipped", "spread", pytest.param("replaced", marks=pytest.mark.soak)]
)
def test_a_nan_that_arises_after_the_backward_pass_is_skipped(spawn, tmp_path, how):
    assert "skipped at step 5" in log_of(spawn, tmp_path, 1, "float32", how)


def test_its_step_is_skipped_although_its_group_dies_before_the_vote(spawn, tmp_path):
    log = log_of(spawn, tmp_path, 1, "float32", "die")
    assert "step 5 not committed" in log
    assert "diverged" not in log


def test_without_skipping_the_job_names_the_step_and_the_group(spawn, tmp_path):
    log = log_of(spawn, tmp_path, 1, "float32", "commit")
    assert "has diverged at step 5: the gradients of group 1 " in log

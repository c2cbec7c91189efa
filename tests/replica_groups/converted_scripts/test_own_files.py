"""A kill spoils the files that a script writes itself, and the log says what to do."""

import pytest
import torch

from everstep.launcher.truncated_checkpoint import advice_on_truncated_checkpoint
from tests.replica_groups.converted_scripts.jobs import DEADLINE_S
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

SETUP = """
import os, signal, torch, torch.distributed as dist, everstep as es
from pathlib import Path

manager = es.init_process_group("gloo", min_replicas=1)
rank = dist.get_rank()
net = torch.nn.Linear(64, 64)
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1e-6))


def train():
    optimizer.zero_grad()
    model(torch.ones(64)).sum().backward()
    return optimizer.step()


def die():
    Path("died").touch()
    os.kill(os.getpid(), signal.SIGKILL)
"""
DIES_IN_SAVE = """
class Dying:
    def __init__(self, file):
        self.file, self.flush = file, file.flush

    def write(self, data):
        self.file.write(data)
        if self.file.tell() > 8000:
            die()


has_rejoined = Path("died").exists()
if Path("last.pt").exists():
    net.load_state_dict(torch.load("last.pt"))
for epoch in manager.epochs(10**9):
    result = train()
    if rank == 0 and epoch == 1:
        torch.save(net.state_dict(), Dying(open("last.pt", "wb", buffering=0)))
    if epoch > 2 and result.participants == 2:
        break
"""
RESUMES_FROM_OWN_FILE = """
if Path("died").exists():
    torch.load(f"loader-epoch0-rank{rank}.pt")
for epoch in manager.epochs(10**9):
    train()
    if rank == 1:
        die()
    if epoch == 0:
        torch.save(7, f"loader-epoch0-rank{rank}.pt")
"""
MERGES_FILES = """
for epoch in manager.epochs(10**9):
    train()
    if rank == 1:
        die()
    Path(f"scores-{rank}.txt").write_text("7")
    dist.barrier()
    scores = [Path(f"scores-{other}.txt").read_text() for other in range(2)]
"""
LACKS_OTHER_FILE = """
for epoch in manager.epochs(10**9):
    train()
    Path("shard-0.tar").touch()
    open(f"shard-{1 if rank == 0 else 5}.tar")
"""


def test_a_save_that_a_kill_has_cut_short_is_named_while_the_others_hold_the_weights(
    start, tmp_path
):
    job = start("--job-ranks", script(tmp_path, SETUP + DIES_IN_SAVE))
    wait_until(lambda: "Traceback" in job.log and job.log.count("group 0 died") > 1, DEADLINE_S)
    assert f"{tmp_path / 'last.pt'} is truncated" in job.log
    assert "os.replace" in job.log
    # This is what the log advises.
    (tmp_path / "last.pt").rename(tmp_path / "cut.pt")
    job.wait()


@pytest.mark.parametrize("share", [0, 0.0005, 0.1, 0.99, 1])
def test_only_a_file_that_lacks_its_end_is_called_cut_short(tmp_path, share):
    path = tmp_path / "last.pt"
    torch.save([torch.ones(1000), Exception], path)
    whole = path.read_bytes()
    path.write_bytes(whole[: int(share * len(whole))])
    with pytest.raises(Exception) as raised:
        torch.load(path, weights_only=True)
    assert bool(advice_on_truncated_checkpoint(raised.value)) == (share < 1)


@pytest.mark.parametrize(
    ("rest", "restarts", "is_told"),
    [
        pytest.param(MERGES_FILES, 0, True, id="merge"),
        pytest.param(RESUMES_FROM_OWN_FILE, 1, True, id="resume", marks=pytest.mark.soak),
        pytest.param(LACKS_OTHER_FILE, 0, False, id="other", marks=pytest.mark.soak),
    ],
)
def test_a_missing_file_of_a_rank_that_was_down_is_explained(
    start, tmp_path, rest, restarts, is_told
):
    job = start("--job-ranks", f"--max-restarts={restarts}", script(tmp_path, SETUP + rest))
    (agent,) = job.agents
    if restarts:
        wait_until(lambda: job.log.count("group 1 died") > 1, DEADLINE_S)
        agent.process.terminate()
    agent.wait(DEADLINE_S)
    assert "FileNotFoundError" in job.log
    assert ("rank 1 has not written" in job.log) == is_told, job.log
    assert ("has not written" in job.log) == is_told

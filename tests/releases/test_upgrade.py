"""Real jobs are upgraded. The earlier releases come from the repository's history."""

import re
import shutil
import signal
from pathlib import Path

import pytest

import everstep
from tests.releases import recorded
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak
DEADLINE_S = 240.0

# The command line of 0.1.0 needs packages that are no longer installed.
LIGHTHOUSE = """
import sys
from pathlib import Path
from everstep.lighthouse.app import LighthouseSettings, serve
settings = LighthouseSettings(port=0, state_dir=Path(sys.argv[1]), heartbeat_timeout_s=20.0)
serve(settings, lambda ready: print(ready.address))
"""
# It saves as the manual of 0.1.0 says, and runs in every release.
WORKER = """
import os, sys
import torch
import everstep as es

torch.manual_seed(0)
net, path = torch.nn.Linear(4, 1), sys.argv[1]
manager = es.Manager(min_replicas=int(os.environ["NUM_REPLICA_GROUPS"]))
model = es.DistributedDataParallel(manager, net)
optimizer = es.Optimizer(manager, torch.optim.AdamW(net.parameters(), lr=1e-3))
parts = {"manager": manager, "model": model, "optimizer": optimizer}
if os.path.exists(path):
    for name, saved in torch.load(path).items():
        parts[name].load_state_dict(saved)
with manager:
    while True:
        optimizer.zero_grad()
        before = net.bias.item()
        model(torch.ones(2, 4)).sum().backward()
        result = optimizer.step()
        if result and manager.participating_rank() == 0:
            # In 0.3.0, a leaving writer and its successor may both save the same step.
            new = f"{path}.{os.getpid()}"
            torch.save({name: part.state_dict() for name, part in parts.items()}, new)
            os.replace(new, path)
        if result:
            print(f"step {result.step} groups {result.participants} from {before}")
"""
SHARDED = """
import sys
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
import everstep as es

dist.init_process_group("gloo")
torch.manual_seed(0)
net, inputs = fully_shard(torch.nn.Linear(4, 4)), torch.randn(256, 4)
with es.Manager(min_replicas=2) as manager:
    model = es.DistributedDataParallel(manager, net)
    optimizer = es.Optimizer(manager, torch.optim.AdamW(net.parameters(), lr=0.05))
    sampler = es.DistributedSampler(manager, inputs, batch_size=4)
    es.Checkpointer(manager, sys.argv[1], every_steps=3)
    first = manager.current_step()
    for batch in sampler.batches(DataLoader(inputs, batch_sampler=sampler)):
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        if optimizer.step().step == 6:
            break
    print("from", first, "to", *net.weight.full_tensor().flatten().tolist())
"""
# Its state has 72 MB of plain values, and release 0.3.0 reads only 64 MiB.
REPLAY = """
import sys
import numpy, torch
import everstep as es

own = {"replay": []}
with es.Manager(min_replicas=int(sys.argv[2])) as manager:
    manager.register_state_dict_fn("own", own.update, lambda: own)
    es.Checkpointer(manager, sys.argv[1], keep=1)
    for step in manager.steps(int(sys.argv[3])):
        assert manager.should_commit()
        if step == 0:
            own["replay"] = [numpy.full(1000, n, numpy.float32) for n in range(18_000)]
print(f"sum {sum(int(array[-1]) for array in own['replay'])}")
"""


@pytest.fixture(autouse=True)
def _run_outside_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An agent may write `everstep-final-*` to its working directory."""
    monkeypatch.chdir(tmp_path)


class Cluster:
    def __init__(self, spawn: Spawner, folder: Path) -> None:
        self._spawn = spawn
        self._folder = folder
        self.address = ""

    def _of(self, release: str) -> dict[str, str]:
        """Return the environment in which `import everstep` finds this release; "": today's."""
        return {"PYTHONPATH": recorded.source_of(release, self._folder)} if release else {}

    def lighthouse(self, release: str = "") -> Spawned:
        arguments = ["-c", LIGHTHOUSE, str(self._folder / "state")]
        process = self._spawn(arguments, env=self._of(release), until_teardown=True)
        self.address = process.read_line(DEADLINE_S)
        return process

    def run(self, release: str, *arguments: object) -> Spawned:
        command = ["-m", "everstep.cli", "run", *map(str, arguments)]
        return self._spawn(command, env=self._of(release) | {"OMP_NUM_THREADS": "1"})

    def worker(self, group: int, groups: int, release: str = "") -> Spawned:
        env = {"EVERSTEP_LIGHTHOUSE": self.address, "OMP_NUM_THREADS": "1"}
        env |= {"REPLICA_GROUP_ID": str(group), "NUM_REPLICA_GROUPS": str(groups)}
        arguments = ["-c", WORKER, str(self._folder / "checkpoint.pt")]
        return self._spawn(arguments, env=env | self._of(release), until_teardown=True)


def is_told(process: Spawned, text: str) -> None:
    wait_until(lambda: text in process.stderr_path.read_text(), DEADLINE_S, what=text)


def steps_of(worker: Spawned) -> list[int]:
    return [int(step) for step in re.findall(r"step (\d+)", worker.stdout_path.read_text())]


def trains_on(worker: Spawned) -> None:
    worker.expect_line(f"step {max(steps_of(worker)) + 20} groups 1", DEADLINE_S)


@pytest.mark.parametrize("release", recorded.RELEASES)
def test_a_job_of_a_release_is_stopped_and_resumes_today_with_its_journal_and_checkpoint(
    release: str, spawn: Spawner, tmp_path: Path
) -> None:
    cluster = Cluster(spawn, tmp_path)
    lighthouse = cluster.lighthouse(release)
    workers = [cluster.worker(group, 2, release) for group in range(2)]
    for worker in workers:
        worker.expect_line("step 10 groups 2", DEADLINE_S)
    for worker in workers:
        worker.kill(signal.SIGTERM)
    assert [worker.wait(DEADLINE_S) for worker in workers] == [0, 0]
    lighthouse.kill(signal.SIGTERM)
    assert lighthouse.wait() == 0
    last_step = max(steps_of(workers[0]))

    cluster.lighthouse()
    first, second = [cluster.worker(group, 2) for group in range(2)]
    resumed = first.expect_line("groups 2", DEADLINE_S)
    assert resumed == second.expect_line("groups 2", DEADLINE_S)
    _, step, _, _, _, bias = resumed.split()
    # The last step's checkpoint may be missing, since its writer has left with it.
    assert int(step) in (last_step, last_step + 1)
    # Each step of AdamW has moved the bias by about its learning rate.
    initial = float(workers[0].stdout_path.read_text().splitlines()[0].split()[-1])
    assert initial - float(bias) == pytest.approx(1e-3 * (int(step) - 1), rel=0.1)


def test_a_sharded_job_of_the_second_release_ends_today_as_it_did_then(
    spawn: Spawner, tmp_path: Path
) -> None:
    cluster, script, folder = Cluster(spawn, tmp_path), tmp_path / "train.py", tmp_path / "saved"
    script.write_text(SHARDED)

    def train(release: str) -> tuple[int, list[float]]:
        job = cluster.run(release, "--replica-groups", 2, "--nproc-per-node", 2, script, folder)
        _, first, _, *weights = job.expect_line("from ", DEADLINE_S).split()
        assert job.wait(DEADLINE_S) == 0, job.output()
        return int(first), [float(weight) for weight in weights]

    _, then = train("0.2.0")
    shutil.rmtree(folder / "step-6")
    assert train("") == (3, pytest.approx(then, abs=1e-5))


def test_all_groups_resume_from_a_checkpoint_that_the_third_release_could_write_but_not_read(
    spawn: Spawner, tmp_path: Path
) -> None:
    cluster, script, folder = Cluster(spawn, tmp_path), tmp_path / "train.py", tmp_path / "saved"
    script.write_text(REPLAY)
    for release, groups, steps in [("0.3.0", 1, 1), ("", 2, 4)]:
        options = "--replica-groups", groups, "--max-restarts", 0
        job = cluster.run(release, *options, script, folder, groups, steps)
        assert job.wait(DEADLINE_S) == 0, job.output()
        assert job.output().count(f"sum {sum(range(18_000))}") == groups
    assert "the job resumes at step 1" in job.output()


def test_a_worker_of_today_waits_beside_a_job_of_the_last_release_that_trains_on(
    spawn: Spawner, tmp_path: Path
) -> None:
    cluster = Cluster(spawn, tmp_path)
    cluster.lighthouse()
    member = cluster.worker(0, 1, recorded.RELEASES[-1])
    member.expect_line("step 1 ", DEADLINE_S)
    newer = cluster.worker(1, 1)
    is_told(newer, f"the job's workers run {recorded.RELEASES[-1]}")
    why = spawn(["-m", "everstep.cli", "why", "1", "--lighthouse", cluster.address])
    why.expect_line(f"this group runs Everstep {everstep.__version__}")
    assert why.wait() == 0
    trains_on(member)
    assert newer.is_alive()
    assert steps_of(newer) == []

"""How long does a process take from its start to the first step that it contributed to? For live_recovery.py.

    python bench/workers/first_step.py LIGHTHOUSE GROUP    (one replica group: its state is 1 MB, its steps take 10 ms)

Two groups train; a third one is started, makes a step with them, and is killed, again and again. In turns with it a
process that does nothing but `import torch`.
"""

import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch

import everstep as es
from workers.job import Job, Process, report

IMPORT_TORCH = "import torch, time; print('{\"at\": %f}' % time.monotonic())"


def train(lighthouse: str, group: str) -> None:
    """Report whenever a step was made with more or fewer groups than the one before."""
    torch.set_num_threads(1)
    before = 0
    place = {"lighthouse": lighthouse, "replica_group_id": group}
    with es.Manager(**place, min_replicas=2, join="run_along") as manager:
        net = torch.nn.Linear(512, 512, bias=False)
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
        while True:
            optimizer.zero_grad()
            model(torch.ones(4, 512)).sum().backward()
            time.sleep(0.01)  # stands for an accelerator that is busy
            result = optimizer.step()
            if result and result.participants != before:
                before = result.participants
                report("step", participants=before)


def measure(times: int) -> dict[str, float]:
    """Seconds, medians."""
    alone: list[float] = []
    joined: list[float] = []
    with Job() as job:
        lighthouse = job.start_lighthouse()

        def start(group: int) -> Process:
            return job.start(f"group {group}", [sys.executable, __file__, lighthouse, str(group)])

        survivors = [start(0), start(1)]
        for number in range(times):
            for survivor in survivors:
                _first_step_at(job, survivor, 2)
            began_at = time.monotonic()
            importer = job.start("the import of torch", [sys.executable, "-c", IMPORT_TORCH])
            job.until_done(importer)
            alone.append(job.next_report(importer)["at"] - began_at)
            began_at = time.monotonic()
            # Each joiner has a new id, since a group that dies again and again has to wait.
            joiner = start(2 + number)
            joined.append(_first_step_at(job, joiner, 3) - began_at)
            joiner.kill()
    beyond = statistics.median(both - one for both, one in zip(joined, alone, strict=True))
    return {
        "start_s": statistics.median(joined),
        "torch_s": statistics.median(alone),
        "beyond_s": beyond,
    }


def _first_step_at(job: Job, group: Process, participants: int) -> float:
    """Return the time of the group's first step with so many since it was asked last."""
    while (step := job.next_report(group))["participants"] != participants:
        pass
    return step["at"]


if __name__ == "__main__":
    train(*sys.argv[1:3])

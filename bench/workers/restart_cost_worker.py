"""The training script of bench/memory/restart_cost.py: `restart_cost_worker.py MIB [FOLDER]`.

Each rank has other values, as under FSDP2. With a folder, the script resumes through `dcp.load`.
It reports each phase, makes two saves after its first step, and then waits to be killed.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import everstep as es

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.job import report

TENSORS = 32
SAVES = 2

if sys.argv[2:]:
    import torch.distributed.checkpoint as dcp

rank = int(os.environ["RANK"])


def note(event: str, **fields: float) -> None:
    report(event, rank=rank, pid=os.getpid(), **fields)


note("imported")
dist.init_process_group("gloo")
cpu_before_s = time.process_time()
bulk = torch.nn.Module()
for number in range(TENSORS):
    values = torch.full(((int(sys.argv[1]) << 18) // TENSORS,), 100.0 * rank + number)
    bulk.register_buffer(f"table{number}", values)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
built_cpu_s = time.process_time() - cpu_before_s
dist.barrier()
note("built", cpu_s=built_cpu_s)


def train(step: int) -> None:
    for number, table in enumerate(bulk.buffers()):
        assert table[0] == 100 * rank + number + step, "the resume is wrong"
        # This changes every chunk, so that a replica must be sent in full.
        table[::16384] += 1
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    dist.barrier()


def with_memory() -> None:
    objects = {"model": model, "optimizer": optimizer, "bulk": bulk}
    memory = es.MemoryCheckpointer(objects, every_steps=1, ignore=["first"])
    memory.restore()
    note("restored")
    first = None
    for step in memory.steps(10**6):
        if first is None:
            # The save at this step only measures the state.
            first = max(step, 1)
            note("in_loop")
        while step > first and memory.metrics()["everstep/checkpoint_step"] < step:
            time.sleep(0.02)
        if step == first + SAVES:
            note("saved")
        elif step == first + 2 * SAVES:
            note("saved_again")
            signal.pause()
        train(step)
        # A save that is late would skip its step.
        while not memory._session.saver.schedule.is_idle:
            time.sleep(0.02)


def with_disk(folder: Path) -> None:
    state = {f"rank{rank}": bulk.state_dict()}
    is_restart = (folder / ".metadata").exists()
    if is_restart:
        dcp.load(state, checkpoint_id=folder)
    note("restored")
    note("in_loop")
    train(int(is_restart))
    if not is_restart:
        dcp.save(state, checkpoint_id=folder)
    note("saved")
    note("saved_again")
    signal.pause()


with_disk(Path(sys.argv[2])) if sys.argv[2:] else with_memory()

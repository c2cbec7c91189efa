"""The guide to converted scripts works as it is written: its own blocks run through two kills."""

import json
import re
import textwrap

import pytest

from tests.commands.manual.guide import patched
from tests.support.kit.agents import ROOT, script

GUIDE = (ROOT / "docs/guides/convert.md").read_text()
ITEMS = re.findall(r"(?m)^\d+\. \*\*", GUIDE)
BLOCKS = [
    textwrap.dedent(block)
    for block in re.findall(r"(?ms)^ *```python\n(.*?)^ *```", GUIDE.partition("## What a fail")[0])
]
# A line `@ WORDS` stands for the guide's block that has those words.
SCRIPT = """
import copy, json, os, signal, time
from pathlib import Path
import torch, torch.distributed as dist
import everstep as es

@ es.init_process_group()
if int(os.environ["WORLD_SIZE"]) > 1:
    dist.init_process_group("gloo")
rank, path, state = dist.get_rank(), "last.pt", {}
@ torch.load(

class Agent(torch.nn.Linear):
    def loss_of(self, batch):
        return -torch.nn.functional.linear(batch, self.weight).sum()

agent = Agent(1, 1, bias=False)
agent.weight.data.fill_(state.get("weight", 0))
ema = copy.deepcopy(agent).requires_grad_(False)
ema.weight.fill_(state.get("ema", 0))
progress = state.get("progress", {"steps": 0})
@ best = state
@ manager, agent)
model = wrapped
@ isinstance(
optimizer = es.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=1.0))
@ manager.register(

def is_first(name):
    return not os.path.exists(name) and not Path(name).touch()

def log_every(items):
    yield from items
    print("a step took", 1 / len(items))

def batch_of(_):
    return torch.ones(1)

def train(batch):
    global best
    optimizer.zero_grad()
    agent.loss_of(batch).backward()
    if not optimizer.step():
        return
    progress["steps"] += 1
    ema.weight += 2
    steps, own_value = progress["steps"], 10 * rank
    if steps % 5 == 0:
        @ all_gather_object(
        assert all(value == 10 * number for number, value in by_rank.items())
        if rank == 0:
            score = 1 / steps
            if score > best:
                best = score
                Path("best").write_text(str(steps))
            state = dict(weight=net.weight.item(), ema=ema.weight.item(), progress=progress, best=best)
            @ torch.save(
    if steps == 7 and rank == 0 and is_first("rank 0 has died"):
        os.kill(os.getpid(), signal.SIGKILL)
    if manager.num_participants() < 2:
        time.sleep(0.5 if steps < 150 else 5)
    elif steps >= 170 and steps % 5 == 0 and is_first(f"all have died {rank}"):
        os.kill(os.getpid(), signal.SIGKILL)

start_step, max_steps, loader = progress["steps"], 200, torch.ones(5, 1)
LOOP
if rank == 0:
    json.dump([net.weight.item(), ema.weight.item(), progress["steps"]], open("result", "w"))
"""
LOOPS = {
    "epochs": "for epoch in manager.epochs(start_step // 5, max_steps // 5):\n    @ log_every(",
    "steps": "@ manager.steps(",
}


def with_blocks(source):
    def block_for(match):
        (block,) = (it for it in BLOCKS if match[2] in it)
        return textwrap.indent(block, match[1])

    return re.sub(r"(?m)^( *)@ (.*)$", block_for, source)


def test_each_block_of_the_guide_is_in_the_script():
    source = with_blocks("\n".join([SCRIPT, *LOOPS.values()]))
    lines = set(map(str.strip, source.splitlines()))
    assert {line.strip() for block in BLOCKS for line in block.splitlines()} <= lines
    # Three blocks precede the checklist. Its last item removes code: see test_own_sigterm_handler.py.
    assert len(BLOCKS) - 3 == len(ITEMS) - 1


@pytest.mark.parametrize("loop", ["epochs", pytest.param("steps", marks=pytest.mark.soak)])
def test_a_script_that_follows_the_guide_survives_a_kill_of_rank_0_and_of_all(
    start, tmp_path, loop
):
    job = start(script(tmp_path, with_blocks(SCRIPT.replace("LOOP", LOOPS[loop])))).wait()
    assert len(list(tmp_path.glob("* died*"))) == 3, job.log
    assert json.loads((tmp_path / "result").read_text()) == [200, 400, 200], job.log
    assert "run the code after the training loop" not in job.log
    assert (tmp_path / "best").read_text() == "5"


# Only its model, its optimizer and its loop are converted already.
WITH_SPAWN = """
import argparse, os, signal, time
from pathlib import Path
import torch, torch.distributed as dist, torch.multiprocessing as mp
import everstep as es

def worker(local_rank, args):
    rank = args.node_rank * args.gpus + local_rank
    dist.init_process_group(args.backend, args.url, rank=rank, world_size=args.nodes * args.gpus)
    model = es.DistributedDataParallel(manager, torch.nn.Linear(1, 1, bias=False))
    model.module.weight.data.zero_()
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1.0))
    for step in manager.steps(200):
        optimizer.zero_grad()
        (-model(torch.ones(1))).backward()
        optimizer.step()
        if (step, rank) == (3, 1):
            os.kill(os.getpid(), signal.SIGKILL)
        if manager.num_participants() < 2:
            time.sleep(0.5)
    Path(f"result-{rank}-{local_rank}").write_text(str(model.module.weight.item()))

if __name__ == "__main__":
    args = argparse.Namespace(backend="gloo", url="env://", nodes=1, node_rank=0, gpus=2)
    mp.spawn(worker, args=(args,), nprocs=args.gpus)
"""


def test_a_script_with_mp_spawn_survives_a_kill_after_the_guides_change(start, tmp_path):
    (diff,) = re.findall(r"(?s)```diff\n(.*?)```", GUIDE.partition("## With mp.spawn")[2])
    job = start(script(tmp_path, patched(WITH_SPAWN, diff))).wait()
    results = {file.name: file.read_text() for file in tmp_path.glob("result-*")}
    assert results == {"result-0-0": "200.0", "result-1-1": "200.0"}, job.log

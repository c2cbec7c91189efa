"""The script of bench/replica_groups/timeline.py: plain DDP, or a native loop.

It waits for the benchmark's order in a store before each block of steps, and reports their spans.
"""

import argparse
import datetime
import functools
import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch.distributed as dist
from replica_groups.steady_state import GROUPS, LEARNING_RATE, PATIENCE_S, make_model, torch_batches

import everstep as es
from workers.job import report
from workers.step_trace import StepTrace

STEPS_MAX = 1_000_000_000

parser = argparse.ArgumentParser()
parser.add_argument("store_port", type=int)
parser.add_argument("size")
parser.add_argument("form", choices=["plain", "native"])
parser.add_argument("--views", action="store_true", help="gradient_as_bucket_view")
args = parser.parse_args()
store = dist.TCPStore("127.0.0.1", args.store_port, timeout=datetime.timedelta(seconds=PATIENCE_S))

net = make_model(args.size, "cpu")
sgd = torch.optim.SGD(net.parameters(), lr=LEARNING_RATE)
if args.form == "native":
    # Each rank counts the steps of a block by itself, so all must begin together.
    manager = es.Manager(min_replicas=GROUPS).start()
    manager.leave_with_script()
    model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view=args.views)
    optimizer = es.Optimizer(manager, sgd)
    rank, steps = manager.rank, manager.steps(STEPS_MAX)
else:
    manager = None
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=args.views)
    optimizer = sgd
    rank, steps = dist.get_rank(), range(STEPS_MAX)

trace = StepTrace()
trace.attach(net, sgd, manager)
batches_of_size = functools.cache(lambda size: torch_batches(size, rank=rank, world_size=GROUPS))


def begin_block(number: int) -> dict:
    """Wait for the block's order, and return it."""
    order = json.loads(store.get(f"block {number}"))
    batches_of_size(order["batch_size"])
    if order["is_traced"]:
        trace.start()
    return order


block, steps_done = 0, 0
order = begin_block(block)
for _ in steps:
    optimizer.zero_grad()
    model(next(batches_of_size(order["batch_size"]))).square().mean().backward()
    trace.begin("vote" if manager else "update")
    optimizer.step()
    steps_done += 1
    if steps_done == order["steps"]:
        report("block", block=block, rank=rank, spans=trace.stop() if order["is_traced"] else [])
        block, steps_done = block + 1, 0
        order = begin_block(block)
        if order["steps"] == 0:
            break
    # This phase begins here, so that it includes what `manager.steps()` does between two steps.
    trace.begin("zero_grad")
if manager is None:
    dist.destroy_process_group()

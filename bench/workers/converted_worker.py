"""The script of bench/replica_groups/converted.py: plain DDP, or converted as the README shows.

Each epoch waits for the benchmark's word in a store, and reports when its steps have ended.
"""

import argparse
import datetime
import functools
import json
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import torch
import torch._dynamo  # An optimizer would import it, and that would count as memory.
import torch.distributed as dist
from replica_groups.steady_state import LEARNING_RATE, PATIENCE_S, make_model, torch_batches

import everstep as es
from workers.counters import PeakMemory
from workers.job import report
from workers.step_trace import StepTrace

EPOCHS_MAX = 1_000_000

parser = argparse.ArgumentParser()
parser.add_argument("store_port", type=int)
parser.add_argument("size")
parser.add_argument("form", choices=["plain", "converted"])
parser.add_argument("--views", action="store_true", help="gradient_as_bucket_view")
parser.add_argument("--memory", action="store_true", help="count it; that slows allocations")
args = parser.parse_args()
store = dist.TCPStore("127.0.0.1", args.store_port, timeout=datetime.timedelta(seconds=PATIENCE_S))
memory = PeakMemory() if args.memory else None

net = make_model(args.size, "cpu")
sgd = torch.optim.SGD(net.parameters(), lr=LEARNING_RATE)
if args.form == "converted":
    manager = es.init_process_group("gloo")
    model = es.DistributedDataParallel(manager, net, gradient_as_bucket_view=args.views)
    optimizer = es.Optimizer(manager, sgd)
    epochs = manager.epochs(0, EPOCHS_MAX)
else:
    manager = None
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net, gradient_as_bucket_view=args.views)
    optimizer = sgd
    epochs = range(EPOCHS_MAX)

rank = dist.get_rank()
store.set(f"pid {rank}", str(os.getpid()))
trace = StepTrace()
trace.attach(net, sgd, manager)
batches_of_size = functools.cache(torch_batches)
for epoch in epochs:
    order = json.loads(store.get(f"epoch {epoch}"))
    steps = order["steps"]
    if steps == 0:
        break
    batches = batches_of_size(order["batch_size"])
    if order["is_traced"]:
        trace.start()
    began_at, used_s = time.monotonic(), time.process_time()
    ends, results = [], []
    for _ in range(steps):
        trace.begin("zero_grad")
        optimizer.zero_grad()
        model(next(batches)).square().mean().backward()
        trace.begin("vote" if manager else "update")
        results.append(optimizer.step())
        ends.append(time.monotonic())
    found = {
        "seconds": (ends[-1] - began_at) / steps,
        "processor_s": (time.process_time() - used_s) / steps,
        "spans": trace.stop() if order["is_traced"] else [],
        "ends": ends,
        # A step that was lost counts 0 groups.
        "groups": [result.participants if result else 0 for result in results],
        "peak_bytes": memory.read() if memory else None,
        "model_bytes": sum(parameter.nbytes for parameter in model.parameters()),
    }
    report("epoch", epoch=epoch, rank=rank, **found)
dist.destroy_process_group()

"""What digests cost: es.Checkpointer's save and start, as multiples of torch's own save and load.

    python bench/checkpoints.py [--megabytes 400] [--tensors 200] [--repeats 5] [--json]

Both write the same state to a temporary folder. Times are CPU times of the whole process, so the
speed of the disk and other work on the machine count little.
"""

import argparse
import json
import logging
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable

import torch
import torch.distributed.checkpoint as dcp

import everstep as es


def cpu_s(work: Callable[[], object]) -> float:
    began_at = time.process_time()
    work()
    return time.process_time() - began_at


def start(folder: str, net: torch.nn.Module) -> None:
    """Run a job of one step. The first start saves it, and the second one loads it."""
    with es.Manager() as manager:
        manager.register("model", net)
        es.Checkpointer(manager, folder)
        for _ in manager.steps(1):
            manager.should_commit()


def compare(net: torch.nn.Module) -> tuple[float, float]:
    """Return the ratios of one save and of one load."""
    with tempfile.TemporaryDirectory() as ours, tempfile.TemporaryDirectory() as torchs:
        state = {"model": net.state_dict()}
        save = cpu_s(lambda: start(ours, net))
        torchs_save = cpu_s(lambda: dcp.async_save(state, checkpoint_id=torchs).result())
        load = cpu_s(lambda: start(ours, net))
        torchs_load = cpu_s(lambda: dcp.load(state, checkpoint_id=torchs))
    return save / torchs_save, load / torchs_load


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--tensors", type=int, default=200)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    elements = args.megabytes * 250_000 // args.tensors
    net = torch.nn.ParameterList(torch.rand(elements) for _ in range(args.tensors))
    saves, loads = zip(*(compare(net) for _ in range(args.repeats)), strict=True)
    ratios = {"save": statistics.median(saves), "load": statistics.median(loads)}
    if args.json:
        print(json.dumps(ratios))
    else:
        print("of torch's CPU time: save {save:.2f}x, load {load:.2f}x".format(**ratios))


if __name__ == "__main__":
    main()

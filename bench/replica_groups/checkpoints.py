"""What a checkpoint costs: es.Checkpointer's save and start, as multiples of torch's own.

    python bench/replica_groups/checkpoints.py [--megabytes 400] [--tensors 200] [--dicts 10000] [--repeats 5]

Both write the same state to a temporary folder. Times are CPU times of the whole process, so the
speed of the disk and other work on the machine count little.

The *stall* is the part of a save that the training waits for. A second state is a list of small
dicts, and is compared with one `torch.save`.
"""

import argparse
import io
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


def stall_s(manager: es.Manager) -> float:
    """Commit the open step. Its checkpoint is begun with the next one."""
    manager.should_commit()
    began_at = time.thread_time()
    manager.start_step()
    return time.thread_time() - began_at


def compare_stalls(net: torch.nn.Module) -> float:
    with tempfile.TemporaryDirectory() as folder, es.Manager() as manager:
        manager.register("model", net)
        es.Checkpointer(manager, folder, every_steps=1)
        manager.start_step()
        stall = stall_s(manager)
    with tempfile.TemporaryDirectory() as folder:
        began_at = time.thread_time()
        saved = dcp.async_save({"model": net.state_dict()}, checkpoint_id=folder)
        torchs_stall = time.thread_time() - began_at
        saved.result()
    return stall / torchs_stall


def compare_small_values(count: int) -> tuple[float, float, float]:
    """Return the stall, the whole save and the load, as multiples of one `torch.save`."""
    state = {"history": [{"step": n, "loss": n / 3, "name": f"run-{n}"} for n in range(count)]}
    stalls = []

    def start_with_state(folder: str) -> None:
        with es.Manager() as manager:
            manager.register_state_dict_fn("own", len, lambda: state)
            es.Checkpointer(manager, folder, every_steps=1)
            manager.start_step()
            if manager.current_step() == 0:
                stalls.append(stall_s(manager))

    torchs_save = cpu_s(lambda: torch.save(state, io.BytesIO()))
    with tempfile.TemporaryDirectory() as folder:
        save = cpu_s(lambda: start_with_state(folder))
        load = cpu_s(lambda: start_with_state(folder))
    return stalls[0] / torchs_save, save / torchs_save, load / torchs_save


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--megabytes", type=int, default=400)
    parser.add_argument("--tensors", type=int, default=200)
    parser.add_argument("--dicts", type=int, default=10_000)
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
    ratios["stall"] = statistics.median(compare_stalls(net) for _ in range(args.repeats))
    small = zip(*(compare_small_values(args.dicts) for _ in range(args.repeats)), strict=True)
    names = ("small_stall", "small_save", "small_load")
    ratios |= dict(zip(names, map(statistics.median, small), strict=True))
    if args.json:
        print(json.dumps(ratios))
    else:
        large = "of torch's CPU time: stall {stall:.2f}x, whole save {save:.2f}x, load {load:.2f}x"
        print(large.format(**ratios))
        print(
            "small dicts, of one torch.save: stall {small_stall:.1f}x, whole save "
            "{small_save:.1f}x, load {small_load:.1f}x".format(**ratios)
        )


if __name__ == "__main__":
    main()

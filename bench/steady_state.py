"""Cost of a step over plain torch DDP: two processes, all ways in the same processes, alternating blocks of steps.

    python bench/steady_state.py [--blocks 20] [--steps 50] [--device cuda] [--with torchft] [--json]
    python bench/steady_state.py --ranks 2

Prints milliseconds a step (min / median / max over blocks), and of each block the difference from the plain DDP block
beside it and the ratio to it, for 1.2 k and 1 M parameters.

With `--ranks 2` each of the two replica groups has two ranks that hold copies, torch's DDP has all
four processes, and the models are small transformers.
"""

import argparse
import contextlib
import datetime
import json
import multiprocessing
import os
import platform
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent))

import devices

GROUPS = 2
SIZES = {"1.2 k": 32, "1 M": 1000}  # name: width of a square hidden layer
TRANSFORMER_SIZES = {"0.1 M": 64, "1.6 M": 256}  # name: width of its two layers


def make_model(width: int) -> Any:
    import torch

    torch.manual_seed(0)
    return torch.nn.Sequential(
        torch.nn.Linear(4, width), torch.nn.ReLU(), torch.nn.Linear(width, width)
    )


def make_task(width: int, options: argparse.Namespace) -> tuple[Any, Any]:
    """Return a model and a batch for it."""
    import torch

    if options.ranks == 1:
        model, shape = make_model(width), (8, 4)
    else:
        torch.manual_seed(0)
        layer = torch.nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0.0, batch_first=True)
        model, shape = torch.nn.TransformerEncoder(layer, 2), (4, 32, width)
    torch.seed()  # each process has a batch of its own
    return model.to(options.device), torch.randn(shape, device=options.device)


def everstep_loop(net: Any, inputs: Any, manager: Any) -> Callable[[], None]:
    import torch

    import everstep as es

    model = es.DistributedDataParallel(manager, net, ranks="copies")
    optimizer = es.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1e-3))

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        if not optimizer.step():
            raise RuntimeError("a step was aborted without a fault")

    return step


def ddp_loop(net: Any, inputs: Any) -> Callable[[], None]:
    import torch
    from torch.nn.parallel import DistributedDataParallel

    model = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    return step


def timed(step: Callable[[], None], steps: int) -> float:
    """Seconds a step."""
    import torch

    began_at = time.perf_counter()
    for _ in range(steps):
        step()
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        torch.cuda.synchronize()
    return (time.perf_counter() - began_at) / steps


def worker(
    rank: int,
    store_port: int,
    lighthouse: str,
    rival: str,
    options: argparse.Namespace,
    results: Any,
) -> None:
    import torch
    import torch.distributed as dist

    import everstep as es

    torch.set_num_threads(1)
    store = dist.TCPStore("127.0.0.1", store_port, GROUPS * options.ranks, rank == 0)
    backend = devices.backend(options.device)
    dist.init_process_group(backend, store=store, rank=rank, world_size=GROUPS * options.ranks)
    found = {}
    for name, width in (SIZES if options.ranks == 1 else TRANSFORMER_SIZES).items():
        place = {
            "job_id": f"bench-{width}",
            "replica_group_id": str(rank // options.ranks),
            "replica_groups": GROUPS,
            "group_rank": rank % options.ranks,
            "group_size": options.ranks,
        }
        with es.Manager(lighthouse=lighthouse, backend=backend, **place) as manager:
            loops = {
                "everstep": everstep_loop(*make_task(width, options), manager),
                "ddp": ddp_loop(*make_task(width, options)),
            }
            stack = contextlib.ExitStack()
            if rival:
                from rival import manager as rival_manager
                from rival import steady_loop

                own = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
                rivals = stack.enter_context(
                    rival_manager(rival, rank + GROUPS * width, own.port, init_sync=False)
                )
                loops["torchft"] = steady_loop(make_model(width), torch.randn(8, 4), rivals)
            blocks: dict[str, list[float]] = {kind: [] for kind in loops}
            for loop in loops.values():
                timed(loop, options.steps)  # warm-up
            for block in range(options.blocks):
                for kind in sorted(loops, reverse=bool(block % 2)):
                    blocks[kind].append(timed(loops[kind], options.steps) * 1e3)
            dist.barrier()
            stack.close()
        found[name] = blocks
    if rank == 0:
        results.put(found)
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--blocks", type=int, default=20)
    parser.add_argument("--steps", type=int, default=50)
    parser.add_argument("--ranks", type=int, default=1, help="of each replica group")
    devices.add_option(parser)
    parser.add_argument(
        "--with", dest="rival", choices=["torchft"], help="measure it in the same run"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.rival and options.ranks > 1:
        parser.error("torchft averages nothing within a group: leave out --with or --ranks")
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")

    from everstep.lighthouse.app import Lighthouse
    from everstep.settings.config import LighthouseSettings

    context = multiprocessing.get_context("spawn")
    results = context.Queue()
    import socket

    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    with contextlib.ExitStack() as stack:
        lighthouse = stack.enter_context(Lighthouse.in_thread(LighthouseSettings(port=0)))
        rival = ""
        if options.rival:
            import rival as rivals

            rivals.require()
            rival = stack.enter_context(rivals.lighthouse(min_replicas=GROUPS))
        processes = [
            context.Process(
                target=worker, args=(rank, port, lighthouse.address, rival, options, results)
            )
            for rank in range(GROUPS * options.ranks)
        ]
        for process in processes:
            process.start()
        found = results.get(timeout=600)
        for process in processes:
            process.join(60)
    rows = []
    for name, blocks in found.items():
        row: dict[str, Any] = {"parameters": name} | {
            kind: spread(times) for kind, times in blocks.items()
        }
        for kind in blocks.keys() - {"ddp"}:
            pairs = list(zip(blocks[kind], blocks["ddp"], strict=True))
            row[f"{kind}_over_ddp"] = spread([ours - plain for ours, plain in pairs])
            row[f"{kind}_ratio"] = spread([ours / plain for ours, plain in pairs])
        rows.append(row)
    if options.json:
        print(json.dumps({"benchmark": "steady_state", "rows": rows}))
        return
    today = datetime.date.today()
    print(f"{today}, {platform.machine()}, {os.cpu_count()} cores; {' '.join(sys.argv)}")
    print("ms a step (min / median / max over blocks)")
    kinds = [
        "ddp",
        *(
            f"{kind}{over}"
            for kind in ("everstep", *([options.rival] * bool(options.rival)))
            for over in ("", "_over_ddp", "_ratio")
        ),
    ]
    print(f"{'parameters':>10}  " + "  ".join(f"{kind:>22}" for kind in kinds))
    for row in rows:
        cells = [format_spread(row[kind]) for kind in kinds]
        print(f"{row['parameters']:>10}  " + "  ".join(f"{cell:>22}" for cell in cells))


def spread(values: list[float]) -> list[float]:
    return [round(v, 3) for v in (min(values), statistics.median(values), max(values))]


def format_spread(values: Any) -> str:
    return " / ".join(f"{value:.2f}" for value in values)


if __name__ == "__main__":
    main()

"""How soon a function that raises on one rank is called again: `es.restartable`, beside NVIDIA's `inprocess.Wrapper`.

    python bench/launcher/inprocess.py [--ranks 2 8] [--times 20] [--device cuda] [--json]

From the exception until the first allreduce (Gloo) of the next attempt has ended on the rank that raised: then all
ranks are back. Milliseconds, min / median / max. Where nvidia-resiliency-ext is installed (`make bench-venv`) it is
measured in the same run: as it is, and with its intervals of 1 s at 10 ms. `grown MiB`: by how much the
memory of the process, or of the GPU, grew from the sixth attempt to the last.
"""

import argparse
import contextlib
import json
import os
import platform
import sys
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

import devices
from workers.figures import spread
from workers.job import Job, JobTimedOut, free_port, report

DEADLINE_S = 300.0
WARM_UP = 5  # attempts
CULPRIT = 1
QUIET = {
    "OMP_NUM_THREADS": "1",
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONWARNINGS": "ignore",
}
EVERSTEP, WRAPPER, TUNED = "es.restartable", "inprocess.Wrapper", "inprocess.Wrapper, 10 ms"


def used_mib(device: str) -> float:
    import torch

    if device == "cuda":
        free, total = torch.cuda.mem_get_info()
        return (total - free) / 2**20
    with open("/proc/self/statm") as pages:
        return int(pages.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def attempts(
    times: int, took_ms: list[float], device: str
) -> Callable[[int, Callable[[], None]], None]:
    """The function to restart; `connect` makes its process group."""
    import torch
    import torch.distributed as dist

    raised_at = 0.0
    used = [0.0, 0.0]
    model = torch.nn.Linear(10, 1).to(device)  # kept, as in docs/guides/restart-in-process.md

    def attempt(number: int, connect: Callable[[], None]) -> None:
        nonlocal raised_at
        connect()
        dist.all_reduce(torch.ones(1, device=device))
        if number and dist.get_rank() == CULPRIT:
            took_ms.append(1e3 * (time.monotonic() - raised_at))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model(torch.randn(8, 10, device=device)).square().mean().backward()
        optimizer.step()
        used[number > WARM_UP] = used_mib(device)
        if number == times:
            took_ms.append(used[1] - used[0] if times > WARM_UP else 0.0)  # last
        if number < times:
            dist.barrier()  # the first optimizer imports much, which is not to be measured
            if dist.get_rank() == CULPRIT:
                raised_at = time.monotonic()
                raise ValueError("bad record")
            dist.barrier()

    return attempt


def run_everstep(times: int, took_ms: list[float], device: str) -> None:
    import torch.distributed as dist

    import everstep as es

    call, backend = attempts(times, took_ms, device), devices.backend(device)

    @es.restartable(max_restarts=times)
    def train(attempt: es.Attempt) -> None:
        call(attempt.number, lambda: dist.init_process_group(backend))

    train()


def run_rival(times: int, took_ms: list[float], **intervals: Any) -> None:
    """With one store for all attempts, as in the faster of its examples."""
    import torch.distributed as dist
    from nvidia_resiliency_ext import inprocess

    rank, size, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    store = dist.TCPStore("127.0.0.1", port, size, is_master=rank == 0, multi_tenant=True)
    call = attempts(times, took_ms, "cpu")

    @inprocess.Wrapper(store_kwargs={"port": port + 1}, **intervals)
    def train(wrapper: inprocess.CallWrapper = None) -> None:
        own = dist.PrefixStore(str(wrapper.iteration), store)
        call(
            wrapper.iteration,
            lambda: dist.init_process_group("gloo", store=own, rank=rank, world_size=size),
        )

    train()


def work(name: str, times: int, device: str) -> None:
    """A rank's whole life."""
    devices.take_own(device, int(os.environ["RANK"]))
    took_ms: list[float] = []
    if name == EVERSTEP:
        run_everstep(times, took_ms, device)
    elif name == WRAPPER:
        run_rival(times, took_ms)
    else:
        from datetime import timedelta

        soon = timedelta(milliseconds=10)
        run_rival(
            *(times, took_ms),
            monitor_thread_interval=soon,
            monitor_process_interval=soon,
            progress_watchdog_interval=soon,
            last_call_wait=soon,
        )
    if int(os.environ["RANK"]) == CULPRIT:
        report("measured", took_ms=took_ms)


def measure(name: str, ranks: int, times: int, device: str) -> tuple[list[float], float]:
    """How long a restart took, and by how much the memory grew."""
    place = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    command = [
        sys.executable,
        __file__,
        "--worker",
        name,
        "--times",
        str(times),
        "--device",
        device,
    ]
    with Job(DEADLINE_S) as job:
        workers = [
            job.start(
                f"rank {it}", command, QUIET | place | {"RANK": str(it), "LOCAL_RANK": str(it)}
            )
            for it in range(ranks)
        ]
        job.until_done(*workers)
        *took_ms, grown_mib = job.next_report(workers[CULPRIT])["took_ms"]
    return spread(took_ms), round(grown_mib, 1)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 8])
    parser.add_argument("--times", type=int, default=20)
    devices.add_option(parser)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        work(args.worker, args.times, args.device)
        return
    names = [
        EVERSTEP,
        *([WRAPPER, TUNED] if find_spec("nvidia_resiliency_ext") and args.device == "cpu" else []),
    ]
    result: dict[str, object] = {"cores": os.cpu_count(), "machine": platform.machine()}
    if not args.json:
        print(f"{platform.machine()}, {os.cpu_count()} cores; ms, min / median / max")
    for ranks in args.ranks:
        for name in names:
            times = args.times if name != WRAPPER else min(args.times, 3)  # it takes seconds
            three, grown, shown = None, None, f"> {DEADLINE_S:g} s"
            with contextlib.suppress(JobTimedOut):
                three, grown = measure(name, ranks, times, args.device)
                shown = f"{' / '.join(map(str, three))}; grown MiB: {grown}"
            result[f"{name}, {ranks} ranks"] = three
            result[f"{name}, {ranks} ranks, grown MiB"] = grown
            if not args.json:
                print(f"{ranks} ranks   {name:26} {shown}", flush=True)
    if args.json:
        print(json.dumps(result))


if __name__ == "__main__":
    main()

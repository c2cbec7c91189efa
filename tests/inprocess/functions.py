"""What the ranks of the tests call: restartable functions that fail in every way."""

import contextlib
import gc
import importlib
import os
import select
import signal
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]  # torch's stubs do not export them

import everstep as es
from everstep.inprocess.leftovers import OBJECTS_MAX
from everstep.running_function import fail_function
from tests.support.kit.loop import sgd, wrap

Say = Callable[..., None]
LONG_S = 1000.0


def _sleep(seconds: float) -> None:
    select.select([], [], [], seconds)


def _sum_of_ranks() -> int:
    """The first collective of an attempt."""
    dist.init_process_group("gloo")
    ranks = torch.tensor(float(dist.get_rank()))
    dist.all_reduce(ranks)
    return int(ranks.item())


def _raise() -> None:
    raise ValueError("bad record")


def _spin() -> None:
    es.heartbeat()
    while True:
        pass


def _await_nobody() -> None:
    dist.recv(torch.ones(1), src=(dist.get_rank() + 1) % dist.get_world_size())


def _lock_twice() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


FAULTS: dict[str, Callable[[], object]] = {
    "raises": _raise,
    "spins": _spin,
    "sleeps": lambda: _sleep(LONG_S),
    "receives": _await_nobody,
    "locks": _lock_twice,
    "dies": _die,
}


def go_through(say: Say, faults: list[tuple[int, str]], **options: Any) -> Any:
    """In attempt i, the rank with that original number meets faults[i]. The last attempt trains."""

    @es.restartable(max_restarts=len(faults), **options)
    def train(attempt: es.Attempt) -> tuple[int, int, int]:
        if (attempt.first_rank, "raises early") in faults[attempt.number : attempt.number + 1]:
            _raise()  # the others wait for it within init_process_group
        total = _sum_of_ranks()
        say("began", attempt.number, attempt.world_size)
        if attempt.number < len(faults):
            rank, fault = faults[attempt.number]
            if attempt.first_rank == rank:
                FAULTS[fault]()
            dist.barrier()
        return attempt.number, attempt.rank, total

    return train()


def keep_its_store(say: Say, port: int) -> int:
    """Rank 0 keeps the script's own store, and begins the second attempt long before rank 1."""
    kept = []

    @es.restartable()
    def train(attempt: es.Attempt) -> int:
        store = TCPStore("127.0.0.1", port, 2, attempt.rank == 0, multi_tenant=True)
        kept.append(store)
        if attempt.rank == 1:
            with contextlib.suppress(dist.DistStoreError):
                store.wait(["it has failed"], timedelta(seconds=0.2))
        try:
            dist.init_process_group("gloo", store=store, rank=attempt.rank, world_size=2)
        except RuntimeError:
            store.set("it has failed", "")
            raise
        dist.barrier()
        if attempt.number == 0 and attempt.rank == 1:
            raise ValueError("bad record")
        dist.barrier()
        return attempt.number

    return train()


def use_a_store_from_outside(say: Say, port: int) -> int:
    """As NVIDIA's optimal example. Rank 0 waits in the store for rank 1, which has failed: in torch, then by itself."""
    rank = int(os.environ["RANK"])
    made_once = TCPStore("127.0.0.1", port, 2, rank == 0)

    @es.restartable()
    def train(attempt: es.Attempt) -> int:
        if attempt.number < 2 and rank == 1:
            made_once.wait([f"rank 0 has begun {attempt.number}"])
            raise ValueError("bad record")
        made_once.set(f"rank 0 has begun {attempt.number}", "")
        if attempt.number == 1:
            made_once.wait(["what nobody sets"])
        store = PrefixStore(str(attempt.number), made_once)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
        dist.barrier()
        return attempt.number

    return train()


def restart_often(say: Say, times: int) -> int:
    """Says how many threads, descriptors and kilobytes it has, after half of the restarts and after all."""

    @es.restartable(max_restarts=times)
    def train(attempt: es.Attempt) -> int:
        _sum_of_ranks()
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(500, 500))
        model(torch.ones(2, 500)).sum().backward()
        if attempt.number in (times // 2, times):
            gc.collect()
            say(
                "has",
                len(os.listdir("/proc/self/task")),
                len(os.listdir("/proc/self/fd")),
                _resident_kb(),
            )
        dist.barrier()
        if attempt.number < times:
            if attempt.number % attempt.world_size == attempt.rank:
                raise ValueError("once more")
            dist.barrier()
        return attempt.number

    return train()


def train_a_kept_model(say: Say) -> int:
    """How many objects a garbage collection looks through after a restart."""
    model = torch.nn.Linear(4, 1)
    kept: list[list[object]] = []

    @es.restartable(max_restarts=1)
    def train(attempt: es.Attempt) -> int:
        if attempt.number == 1:
            return len(gc.get_objects())
        kept.extend([] for _ in range(2 * OBJECTS_MAX))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        raise ValueError("bad record")

    return train()


def _resident_kb() -> int:
    with open("/proc/self/status", encoding="ascii") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS"))


at_import: Callable[[], object]


def end_within_import(say: Say) -> int:
    """It is told to end while a module that it imports is half there. Returns how often that was begun."""
    begun = []
    aborted = threading.Event()

    @es.restartable(max_restarts=1, abort=lambda _: aborted.set())
    def train(attempt: es.Attempt) -> int:
        def be_ended() -> None:
            begun.append(attempt.number)
            fail_function("told to end")
            assert aborted.wait(LONG_S)
            with attempt.atomic():
                pass  # the signal has been sent

        global at_import
        at_import = be_ended
        importlib.import_module("tests.inprocess.imported")
        assert attempt.number == 1
        return len(begun)

    return train()


def clean_up_late(say: Say) -> str:
    """Rank 0 fails while rank 1 sleeps; what rank 1 does in its `finally` takes longer than the signal's pause."""

    @es.restartable()
    def train(attempt: es.Attempt) -> str:
        if attempt.number:
            return "done"
        if attempt.rank == 0:
            _sum_of_ranks()
            raise ValueError("bad record")
        try:
            _sum_of_ranks()
            _sleep(LONG_S)
        finally:
            _sleep(0.5)
            say("cleaned up")
        return "never"

    return train()


def stop_all(say: Say) -> None:
    """Ctrl-C reaches rank 1 when rank 0, which it has reached before, has had its function ended."""

    @es.restartable()
    def train(attempt: es.Attempt) -> None:
        try:
            _sum_of_ranks()
            if attempt.rank == 1:
                _sleep(LONG_S)
        finally:
            raise KeyboardInterrupt

    train()


def never_end(say: Say) -> str:
    """Rank 1 catches whatever is raised in it, and continues: only its process can be ended."""

    @es.restartable(end_timeout_s=1.0)
    def train(attempt: es.Attempt) -> str:
        if attempt.number or attempt.rank == 0:
            _sum_of_ranks()
        if attempt.number:
            return f"done on {attempt.world_size}"
        if attempt.rank == 0:
            raise ValueError("bad record")
        # not before it catches all: rank 0 raises as soon as they have met
        collectives = [_sum_of_ranks]
        while True:
            with contextlib.suppress(BaseException):
                if collectives:
                    collectives.pop()()
                _sleep(LONG_S)

    return train()


def hook(say: Say) -> Any:
    """Every hook says its name; the last rank is a spare until rank 0 is found to be ill."""

    def named(name: str) -> Callable[[es.Attempt], None]:
        return lambda attempt: say(name, attempt.number, attempt.rank, type(attempt.error).__name__)

    def check(attempt: es.Attempt) -> None:
        if attempt.first_rank == 0:
            raise RuntimeError("this GPU is ill")

    @es.restartable(
        initialize=named("initialize"),
        abort=named("abort"),
        finalize=named("finalize"),
        completion=named("completion"),
        health_check=check,
        rank_assignment=lambda ranks: ranks[:2],
    )
    def train(attempt: es.Attempt) -> tuple[int, int]:
        if attempt.number == 0 and attempt.rank == 0:
            raise ValueError("bad record")
        return attempt.rank, _sum_of_ranks()

    return train()


def fail_always(say: Say) -> None:
    @es.restartable(max_restarts=1)
    def train(attempt: es.Attempt) -> None:
        _sum_of_ranks()
        if attempt.rank == 1:
            raise ValueError(f"bad record {attempt.number}")
        dist.barrier()

    train()


def train_as_group(say: Say, steps: int) -> float:
    """Group 1 raises in its first attempt, and hangs in its second, while group 0 trains on."""

    @es.restartable(hang_timeout_s=None)
    def train(attempt: es.Attempt) -> float:
        torch.manual_seed(attempt.number)  # what the others have is to be received
        model = torch.nn.Linear(4, 1)
        with (
            es.Manager()
            if attempt.number
            else contextlib.nullcontext(es.Manager().start()) as manager
        ):
            ddp, optimizer = wrap(manager, model, sgd(model, lr=0.01))
            begun_at = None
            while manager.current_step() < steps:
                optimizer.zero_grad()
                ddp(torch.ones(2, 4)).square().mean().backward()
                optimizer.step()
                begun_at = manager.current_step() if begun_at is None else begun_at
                if os.environ["REPLICA_GROUP_ID"] == "0":
                    _sleep(0.02)
                elif manager.current_step() == begun_at + 20 and attempt.number < 2:
                    FAULTS["sleeps" if attempt.number else "raises"]()
        say("call", attempt.number, begun_at)
        return float(model.weight.sum())

    return train()


def wait_for_a_late_group(say: Say) -> int:
    """Group 0 waits for group 1 for several hang timeouts. Returns the number of the last attempt."""

    @es.restartable(hang_timeout_s=2.0)
    def train(attempt: es.Attempt) -> int:
        with es.Manager(min_replicas=2) as manager:
            es.heartbeat()
            manager.start_step()
            manager.should_commit()
        return attempt.number

    if os.environ["REPLICA_GROUP_ID"] == "1":
        _sleep(8.0)
    return train()


def run_source(say: Say, source: str) -> None:
    """A script's text, as `train.py`; says what it prints."""
    exec(compile(source, "train.py", "exec"), {"print": lambda *words: say(*words)})


def leave_at_once(say: Say) -> int:
    """Rank 0, which has the store, fails before the others use it; then its process ends, as early."""

    @es.restartable()
    def train(attempt: es.Attempt) -> int:
        if attempt.first_rank == 0:
            if attempt.number:
                os._exit(0)
            raise ValueError("bad record")
        _sleep(0.1 if attempt.number < 2 else 0.0)
        _sum_of_ranks()
        return attempt.number

    return train()


def end_within_init(say: Say, own_store: int) -> int:
    """Rank 0 fails while rank 1 makes its process group, and rank 2 has not begun. `own_store`: its port, or 0."""

    @es.restartable()
    def train(attempt: es.Attempt) -> int:
        if attempt.number == 0 and attempt.rank != 1:
            _sleep(0.5)
            raise ValueError("bad record")
        if not own_store:
            return _sum_of_ranks()
        store = TCPStore(
            os.environ["MASTER_ADDR"], own_store, attempt.world_size, attempt.rank == 0
        )
        dist.init_process_group(
            "gloo", store=store, rank=attempt.rank, world_size=attempt.world_size
        )
        return sum(range(dist.get_world_size()))

    return train()

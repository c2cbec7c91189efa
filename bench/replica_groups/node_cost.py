"""The memory and the traffic of two groups of 1, 2 or 4 ranks, beside torch's wrappers and torchft.

    python bench/replica_groups/node_cost.py [--ranks 1 2 4] [--layers 51] [--only copies ...] [--with torchft] [--json]

The model has layers of 4 MiB, and trains with fused AdamW. Each row is a job of its own:

    peak       the most memory that a rank has held in a steady step, in sizes of the model
    between    what a group receives from the other in a step, in sizes of the model
    late       what a rank receives between its last gradient and the update, and how long that takes
    copy       how long one plain copy of a rank's slice takes, while all other ranks make one too
    saved      the host memory that all ranks together need for a checkpoint, in sizes of the state
    fetched    what a group sends to one that rejoins, in sizes of the state

Only the case `overlap` has `late` and `copy`. Its backward pass sleeps, as if a GPU computed.
steady_state.py and sharded.py measure the time of a whole step.
"""

import argparse
import contextlib
import dataclasses
import json
import multiprocessing
import signal
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import everstep as es

sys.path.insert(0, str(Path(__file__).parents[1]))

from rivals import rival
from workers.counters import PeakMemory, between_groups, count_served, received_bytes
from workers.job import Job, report

GROUPS = 2
WIDTH = 1024
LAYER_BYTES = 4 * WIDTH * WIDTH
# torch's DDP arranges its buckets anew in its second step.
WARM_UP_STEPS = 3
# For each rank of a group. It is long enough for two cores to move a layer's gradients meanwhile.
LAYER_S = 0.0125
PATIENCE_S = 3600.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Case:
    contenders: tuple[str, ...] = ("torch", "everstep")
    # With FSDP2, a rank's activations are three times as large as its shard.
    is_sharded: bool = False
    # The gradients travel as bfloat16, or DiLoCo's differences in 8 bits.
    is_compressed: bool = False
    # The weights are buffers, and only the biases are trained.
    is_frozen: bool = False
    is_diloco: bool = False
    sleeps: bool = False
    saves: bool = False
    # The second group comes late, and joins in this way.
    join: str | None = None
    steps: int = 1


CASES = {
    "copies": Case(contenders=("torch", "everstep", "torchft")),
    "copies-bf16": Case(is_compressed=True),
    "overlap": Case(sleeps=True, steps=9),
    "fsdp": Case(is_sharded=True),
    "fsdp-bf16": Case(is_sharded=True, is_compressed=True),
    "frozen": Case(is_frozen=True),
    "diloco": Case(contenders=("everstep",), is_diloco=True),
    "diloco-8bit": Case(contenders=("everstep",), is_diloco=True, is_compressed=True),
    "checkpoint": Case(contenders=("everstep",), saves=True),
    "return": Case(contenders=("everstep",), join="wait"),
    "return-catch-up": Case(contenders=("everstep",), join="run_along"),
}


@dataclasses.dataclass(frozen=True)
class Setup:
    """What each rank of one row's job is told."""

    case: Case
    contender: str
    ranks: int
    layers: int
    lighthouse: str
    folder: str


# ---- one rank


class Activations(torch.autograd.Function):
    """Holds some bytes from the forward pass to the backward pass."""

    @staticmethod
    def forward(context: Any, x: torch.Tensor, size: int) -> torch.Tensor:
        context.save_for_backward(torch.ones(size, dtype=torch.uint8))
        return x.clone()

    @staticmethod
    def backward(_context: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor, None]:
        return gradients[0], None


class Layer(nn.Linear):
    def __init__(self, setup: Setup) -> None:
        super().__init__(WIDTH, WIDTH, bias=setup.case.is_frozen)
        self._activation_bytes = 3 * LAYER_BYTES // setup.ranks if setup.case.is_sharded else 0
        if setup.case.is_frozen:
            values = self.weight.detach()
            del self.weight
            self.register_buffer("weight", values)

    def forward(self, x: torch.Tensor) -> Any:
        return Activations.apply(x + 0.1 * super().forward(x), self._activation_bytes)  # type: ignore[no-untyped-call]


def make_net(setup: Setup) -> nn.Module:
    torch.manual_seed(0)
    net = nn.Sequential(*(Layer(setup) for _ in range(setup.layers)))
    if setup.case.is_sharded:
        both = init_device_mesh("cpu", (GROUPS, setup.ranks), mesh_dim_names=("groups", "ranks"))
        mesh = both if setup.contender == "torch" else both["ranks"]
        dtype = torch.bfloat16 if setup.case.is_compressed else None
        for part in (*net, net):
            fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(reduce_dtype=dtype))
    return net


def wrap(setup: Setup, net: nn.Module, adamw: Any, stack: contextlib.ExitStack) -> tuple[Any, Any]:
    """Return the model and the optimizer as the contender's users write them."""
    case = setup.case
    group, rank = divmod(dist.get_rank(), setup.ranks)
    options: dict[str, Any] = {"gradient_as_bucket_view": True, "forward_sync_buffers": False}
    model: Any
    if setup.contender == "torchft":
        import torchft

        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        stack.callback(lambda: store)
        its = stack.enter_context(
            rival.manager(setup.lighthouse, group, store.port, init_sync=False)
        )
        return torchft.DistributedDataParallel(its, net, **options), torchft.Optimizer(its, adamw)
    if setup.contender == "torch":
        if case.is_sharded:
            return net, adamw
        model = nn.parallel.DistributedDataParallel(net, **options)
        if case.is_compressed:
            # torch admits this hook only beside NCCL, which it tells by the hook's name.
            model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
        return model, adamw

    manager = es.Manager(
        lighthouse=setup.lighthouse,
        replica_group_id=group,
        replica_groups=None if case.join else GROUPS,
        join=case.join,
        group_rank=rank,
        group_size=setup.ranks,
    )
    stack.enter_context(manager)
    if case.saves:
        es.Checkpointer(
            manager, f"{setup.folder}/saved", every_steps=WARM_UP_STEPS + case.steps + 1
        )
    if case.is_diloco:
        options = {"ranks": "copies", "should_quantize": case.is_compressed}
        return net, es.DiLoCo(manager, net, adamw, sync_every=1, **options)
    ranks = "parts" if case.is_sharded else "copies"
    model = es.DistributedDataParallel(manager, net, ranks=ranks, **options)
    if case.is_compressed and not case.is_sharded:
        model.register_comm_hook(None, bf16_compress_hook)
    return model, es.Optimizer(manager, adamw)


def watch_late(setup: Setup, net: nn.Module, adamw: Any) -> list[tuple[int, float]]:
    """Return a list that gets each step's bytes and seconds from the last gradient to the update."""
    late = []
    at_last_gradient = []

    def note_last_gradient(_: object) -> None:
        at_last_gradient.append((sum(received_bytes().values()), time.perf_counter()))

    def note_update(*_: object) -> None:
        received, then = at_last_gradient.pop()
        seconds = time.perf_counter() - then
        late.append((sum(received_bytes().values()) - received, seconds))

    parameters: list[Any] = list(net.parameters())
    for parameter in parameters:
        parameter.register_hook(lambda _: time.sleep(LAYER_S * setup.ranks))
    parameters[0].register_hook(note_last_gradient)
    adamw.register_step_pre_hook(note_update)
    return late


def time_slice_copy(setup: Setup) -> float:
    """Return the seconds of the one copy that Everstep can make only once the average is final."""
    source, target = torch.ones(2, setup.layers * LAYER_BYTES // setup.ranks, dtype=torch.uint8)
    times = []
    for _ in range(setup.case.steps):
        dist.barrier(dist.group.WORLD)
        began_at = time.perf_counter()
        target.copy_(source)
        # A step's vote waits for the slowest rank too.
        dist.barrier(dist.group.WORLD)
        times.append(time.perf_counter() - began_at)
    return statistics.median(times)


def make_step(model: Any, optimizer: Any) -> Any:
    model.zero_grad() if isinstance(optimizer, es.DiLoCo) else optimizer.zero_grad()
    model(torch.randn(2, WIDTH)).square().mean().backward()
    return optimizer.step()


def count_rejoin(setup: Setup, net: nn.Module, adamw: Any) -> dict[str, Any]:
    """Let the second group join once the first has a state, and return what the first has served."""
    is_donor = dist.get_rank() < setup.ranks
    sent = count_served() if is_donor else []
    with contextlib.ExitStack() as stack:
        if not is_donor:
            dist.barrier(dist.group.WORLD)
        model, optimizer = wrap(setup, net, adamw, stack)
        if is_donor:
            make_step(model, optimizer)
            dist.barrier(dist.group.WORLD)
        while make_step(model, optimizer).participants < GROUPS:
            pass
    return {"fetched": sum(sent)}


def measure_rank(setup: Setup, number: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    rendezvous = f"file://{setup.folder}/rendezvous"
    dist.init_process_group("gloo", rendezvous, rank=number, world_size=GROUPS * setup.ranks)
    # What torch allocates once for its kernels does not count.
    Layer(setup)(torch.ones(2, WIDTH)).sum().backward()
    # Counting the memory slows allocations down.
    memory = None if setup.case.sleeps or setup.case.join else PeakMemory()
    net = make_net(setup)
    torch.manual_seed(number)
    adamw = torch.optim.AdamW(net.parameters(), lr=1e-4, fused=True)
    if setup.case.join:
        return count_rejoin(setup, net, adamw)
    late = watch_late(setup, net, adamw) if setup.case.sleeps else []
    with contextlib.ExitStack() as stack:
        model, optimizer = wrap(setup, net, adamw, stack)

        def train(steps: int) -> dict[tuple[int, int], int]:
            for _ in range(steps):
                make_step(model, optimizer)
            received = received_bytes()
            dist.barrier(dist.group.WORLD)
            return received

        before = train(WARM_UP_STEPS)
        if memory is None:
            train(setup.case.steps)
            return {"late": late[WARM_UP_STEPS:], "copy": time_slice_copy(setup)}
        memory.reset()
        after = train(setup.case.steps)
        peak = memory.read()
        if setup.case.saves:
            # The checkpoint of the first of these steps is copied as the second begins.
            train(2)
            return {"saved": memory.read() - peak}
        received = [(*ports, after[ports] - before.get(ports, 0)) for ports in after]
        return {"peak": peak, "received": received}


def run_rank(setup: Setup, number: int) -> None:
    report("measured", found=measure_rank(setup, number))
    # The other ranks may still need this one's connections.
    signal.pause()


# ---- the table


def measure(case: Case, contender: str, ranks: int, layers: int) -> dict[str, float]:
    with Job(PATIENCE_S) as job:
        if contender == "torchft":
            address = rival.start_lighthouse(job, min_replicas=GROUPS)
        else:
            wait_s = 0.1 if case.join else 300
            address = job.start_lighthouse(heartbeat_timeout_s=60, join_timeout_s=wait_s)
        setup = Setup(case, contender, ranks, layers, address, str(job.folder))
        processes = [
            job.call(f"rank {number}", run_rank, setup, number, method="forkserver")
            for number in range(GROUPS * ranks)
        ]
        results = [job.next_report(process)["found"] for process in processes]
    size = layers * LAYER_BYTES
    if case.saves or case.join:
        # The state is the weights and AdamW's two moments.
        return {key: sum(it[key] for it in results) / (3 * size) for key in results[0]}
    if case.sleeps:
        late_bytes, late_s = zip(*(step for it in results for step in it["late"]), strict=True)
        return {
            "late": statistics.median(late_bytes) / size,
            "late_ms": 1e3 * statistics.median(late_s),
            "copy_ms": 1e3 * statistics.median(result["copy"] for result in results),
        }
    received = [{(own, peer): count for own, peer, count in it["received"]} for it in results]
    return {
        "peak": max(result["peak"] for result in results) / size,
        "between": between_groups(received, ranks) / case.steps / size,
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--layers", type=int, default=51)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--with", dest="rival", choices=["torchft"])
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    # The ranks import nothing large, so that only what they allocate counts.
    modules = ["torch._dynamo", "torch.distributed.fsdp", "everstep.replica_groups.optimizer"]
    if options.rival:
        rival.require()
        modules.append("torchft")
    multiprocessing.set_forkserver_preload(modules)

    rows = []
    for name in options.only:
        for ranks in options.ranks:
            for contender in CASES[name].contenders:
                # torchft's wrapper does not average within a group.
                if contender == "torchft" and (ranks > 1 or not options.rival):
                    continue
                found = measure(CASES[name], contender, ranks, options.layers)
                rows.append({"case": name, "ranks": ranks, "contender": contender, **found})
                if not options.json:
                    cells = (f"{key} {value:6.3f}" for key, value in found.items())
                    print(f"{name:12} ranks {ranks}  {contender:9}", *cells, sep="  ", flush=True)
    if options.json:
        print(json.dumps({"benchmark": "node_cost", "rows": rows}))


if __name__ == "__main__":
    main()

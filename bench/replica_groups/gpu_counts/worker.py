"""One rank of bench/replica_groups/gpu_counts. Rank 0 writes the medians of its steady steps."""

import collections
import functools
import json
import os
import statistics
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from tests.support import fakegpu

import everstep as es
from everstep.replica_groups.collectives.nccl_group import HELPER_NAME, NcclWork
from everstep.replica_groups.collectives.votes import backends_work
from everstep.replica_groups.collectives.wires import Wires
from everstep.replica_groups.engine.member.own_gpu import OwnGpu
from everstep.replica_groups.engine.reductions.reduction_log import ReductionLog
from everstep.replica_groups.gradients.reducer import Reducer

NARROWER = 16
SMALLER = NARROWER**2
SIZES_OF_BUCKETS = ("FIRST_BUCKET_BYTES", "BUCKET_BYTES", "REMAINDER_MIN_BYTES", "_LARGE_ON_GPU")
# torch's DDP waits for the GPU in its first ten steps, to time them.
WARM_STEPS = {"DDP": 11, "one node": 4, "several": 4}
STEPS = 3

counts = collections.Counter()


def resnet():
    config = transformers.ResNetConfig(
        embedding_size=64 // NARROWER,
        hidden_sizes=[width // NARROWER for width in (256, 512, 1024, 2048)],
        num_labels=1000 // NARROWER,
    )
    batch = {"pixel_values": torch.randn(2, 3, 32, 32), "labels": torch.tensor([0, 1])}
    return transformers.ResNetForImageClassification(config), batch


def llama():
    config = transformers.LlamaConfig(
        vocab_size=128256 // NARROWER,
        hidden_size=2048 // NARROWER,
        intermediate_size=8192 // NARROWER,
        num_hidden_layers=16,
        num_attention_heads=32,
        num_key_value_heads=8,
        tie_word_embeddings=True,
    )
    tokens = torch.randint(100, (1, 4))
    return transformers.LlamaForCausalLM(config), {"input_ids": tokens, "labels": tokens}


def before(owner, name, note):
    """Call `note` with the arguments of each call of this function."""
    function = getattr(owner, name)

    @functools.wraps(function)
    def noted(*args, **kwargs):
        note(*args)
        return function(*args, **kwargs)

    setattr(owner, name, noted)


def time_hooks():
    """Count the processor time of the gradient hooks, less what the emulation takes within them."""
    hook = Reducer._on_gradient_ready
    spent = sys.modules["fakegpu_operations"].spent

    def timed_hook(*args):
        began_at = time.thread_time() - spent.seconds
        hook(*args)
        counts["hooks_ms"] += 1e3 * (time.thread_time() - spent.seconds - began_at)

    Reducer._on_gradient_ready = timed_hook


def watch(has_group_peers):
    def note_exchange(*_):
        # The helper confirms results beside the backward pass. The host waits for its last only.
        counts["exchanges"] += threading.current_thread().name != HELPER_NAME

    def note_unit(log, _confirm):
        works = map(backends_work, log.units[log.given].works)
        counts["exchanges"] += any(isinstance(work, NcclWork) for work in works) + has_group_peers

    before(Wires, "exchange", note_exchange)
    before(ReductionLog, "wait_next", note_unit)
    # The emulation does not see a wait that polls.
    before(OwnGpu, "wait", lambda *_: torch.cuda.current_stream().synchronize())
    time_hooks()


def main():
    name, layout, report = sys.argv[1:]
    for module in [it for key, it in sys.modules.items() if key.startswith("everstep.")]:
        for size in set(SIZES_OF_BUCKETS) & vars(module).keys():
            setattr(module, size, getattr(module, size) // SMALLER)
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    net, batch = {"resnet": resnet, "llama": llama}[name]()
    net.cuda()
    batch = {key: value.cuda() for key, value in batch.items()}
    optimizer = torch.optim.SGD(net.parameters(), lr=1e-5)
    if layout == "DDP":
        dist.init_process_group("nccl")
        model = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=25 / SMALLER)
        rank, steps = dist.get_rank(), range(WARM_STEPS[layout] + STEPS)
    else:
        watch(has_group_peers=layout == "several")
        manager = es.Manager(backend="nccl").start()
        manager.leave_with_script()
        model = es.DistributedDataParallel(manager, net)
        optimizer = es.Optimizer(manager, optimizer)
        rank, steps = manager.rank, manager.steps(WARM_STEPS[layout] + STEPS)
    found = []
    for _ in steps:
        counts.clear()
        calls_before = fakegpu.nccl_calls()
        with fakegpu.host_waits() as waits:
            optimizer.zero_grad()
            model(**batch).loss.backward()
            optimizer.step()
        # The copies of the flags and the header directly follow another wait, so the GPU is idle.
        after_wait = ("reduction_log.py: read_flags", "header.py: read")
        idle = [wait for wait in waits if wait.place not in after_wait]
        counts.update(waits=len(idle), nccl_calls=fakegpu.nccl_calls() - calls_before)
        # The leader also waits for the ballots of its group.
        counts["exchanges"] += layout == "several"
        found.append(counts.copy())
    if rank == 0:
        keys = ("waits", "exchanges", "nccl_calls", "hooks_ms")
        medians = {key: statistics.median_low(it[key] for it in found[-STEPS:]) for key in keys}
        Path(report).write_text(json.dumps({key: round(it) for key, it in medians.items()}))
    if layout == "DDP":
        dist.destroy_process_group()


if __name__ == "__main__":
    main()

"""`sharded_states.py RANKS NAME...` saves sharded models, loads them into new ones, and merges them.

The ranks are forked. Rank 0 prints each name once its checks have passed.
"""

import functools
import importlib
import os
import sys
import tempfile

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import (
    FullyShardedDataParallel,
    MixedPrecision,
    ShardingStrategy,
    fully_shard,
)
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._pytree import tree_map_only

from everstep.errors import ConfigError
from everstep.memory.merge import merge_ranks
from everstep.memory.optimizer_steps import OptimizerSteps
from everstep.state.contents.dtensors import describe
from everstep.state.objects import Objects
from tests.memory.states import load, saved, views

assert_equal = functools.partial(torch.testing.assert_close, rtol=0, atol=0)


def network():
    """No rank count divides all of these sizes, and some ranks have nothing of the last layer."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 10), nn.Linear(10, 7), nn.Linear(7, 1))


def inputs():
    return torch.linspace(-1, 1 + dist.get_rank() // 2, 256).view(16, 16)


def train(model, optimizer):
    loss = model(inputs()).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss.item()


def round_trip(make, step=train, steps=2):
    """Check that new objects continue exactly. Return them, and a function that merges them."""
    first, second = make(), make()
    for _ in range(steps):
        step(**first)
    files = saved(first)
    expected = [step(**first) for _ in range(steps + 1)]
    for _ in range(2):
        load(files, second)
        assert [step(**second) for _ in expected] == expected
    everyones = [None] * dist.get_world_size()
    dist.all_gather_object(everyones, saved(second))
    return second, functools.partial(merge_ranks, lambda it: views(everyones[it]), len(everyones))


def whole(state):
    return tree_map_only(DTensor, DTensor.full_tensor, state)


def dtensors(shape, names):
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=names)

    def make():
        model = network()
        if "tp" in names:
            parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
        fully_shard(model, mesh=mesh["dp"] if "tp" in names else mesh)
        return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), 0.1)}

    objects, merge = round_trip(make)
    merged = merge()
    assert_equal(merged, {name: whole(it.state_dict()) for name, it in objects.items()})
    own = merge(rank=dist.get_rank())["model"]["0.weight"]
    # A large mesh takes long to describe, so that is done once for all of its tensors.
    assert describe(objects["model"][2].weight).mesh is describe(objects["model"][2].bias).mesh
    assert_equal(own, objects["model"][0].weight.to_local())


def zero_redundancy():
    def make():
        model = nn.parallel.DistributedDataParallel(network())
        groups = [{"params": it.parameters()} for it in (model.module[:1], model.module[1:])]
        return {"model": model, "optimizer": ZeroRedundancyOptimizer(groups, torch.optim.Adam)}

    def step(model, optimizer):
        # DDP's order of summation would change after the first step.
        return train(model.module, optimizer)

    objects, merge = round_trip(make, step)
    objects["optimizer"].consolidate_state_dict()
    if dist.get_rank() == 0:
        assert_equal(merge()["optimizer"], objects["optimizer"].state_dict())


def fsdp1(**options):
    def make():
        wrap = functools.partial(FullyShardedDataParallel, device_id=torch.device("cpu"), **options)
        model = network().extend([nn.Linear(1, 1), nn.Linear(1, 1)])
        model[4].weight = model[3].weight
        model[0] = wrap(model[0])
        model = wrap(model)
        return {"model": model, "optimizer": torch.optim.Adam(model.parameters(), 0.1)}

    def step(model, optimizer):
        loss = train(model, optimizer)
        # This leaves the outermost parameters gathered.
        with torch.no_grad():
            model(inputs())
        return loss

    objects, merge = round_trip(make, step)
    assert_equal(merge(names=["model"])["model"], dict(objects["model"].state_dict()))
    with pytest.raises(ConfigError, match=r"optimizer cannot be put together.*FSDP1"):
        merge()


def torchao():
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training
    from torchao.optim import AdamW8bit

    def make(is_float8):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 1024), nn.Linear(1024, 32))
        if is_float8:
            config = Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
            convert_to_float8_training(model, config=config)
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
        kind = torch.optim.AdamW if is_float8 else AdamW8bit
        return {"model": model, "optimizer": kind(model.parameters())}

    torch.compiler.set_stance("force_eager")
    objects, merge = round_trip(lambda: make(is_float8=False))
    local = objects["optimizer"].state_dict()["state"][0]["exp_avg"].to_local().dequantize()
    assert_equal(merge()["optimizer"]["state"][0]["exp_avg"].chunk(2)[dist.get_rank()], local)
    objects, merge = round_trip(lambda: make(is_float8=True))
    local = Objects(objects).trained_parameters()[0]
    assert_equal(merge()["model"]["0.weight"].chunk(2)[dist.get_rank()], local)


def engine_of(stage, precision, **zero):
    import deepspeed

    # DeepSpeed would compile this for minutes, and allows float16 only on some CPUs.
    importlib.import_module("deepspeed.comm.torch").build_shm_op = lambda: None
    accelerator = deepspeed.get_accelerator()
    accelerator.is_fp16_supported = lambda: True
    deepspeed.init_distributed("gloo")
    zero |= {"stage": stage, "reduce_bucket_size": 1000, "stage3_param_persistence_threshold": 20}
    config = {
        "train_micro_batch_size_per_gpu": 16,
        "gradient_accumulation_steps": 2,
        "zero_optimization": zero,
        "zero_force_ds_cpu_optimizer": False,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01}},
        "bf16": {"enabled": precision.startswith("bf16")},
        # The first steps overflow, and the scale keeps changing.
        "fp16": {"enabled": precision == "fp16", "initial_scale_power": 18, "loss_scale_window": 3},
    }
    if precision == "bf16+fp32":
        config["data_types"] = {"grad_accum_dtype": "fp32"}
    model = network()
    model[1].bias.requires_grad_(False)
    optimizer = torch.optim.AdamW([it for it in model.parameters() if it.requires_grad])
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def deepspeed_engine(stage, precision, **zero):
    import deepspeed

    def make():
        engine = engine_of(stage, precision, **zero)
        parts = {"model": engine.module, "optimizer": engine.optimizer}
        return {"engine": engine} | (parts if precision == "bf16" else {})

    def step(engine, **_):
        for _ in range(2):
            loss = engine(inputs().to(engine.module[0].weight.dtype) + engine.global_rank)
            loss = (loss.float() - 2).square().mean()
            engine.backward(loss)
            engine.step()
        scale = getattr(engine.optimizer, "loss_scale", None)
        return loss.item(), scale, engine.global_steps, engine.skipped_steps

    objects, merge = round_trip(make, step, steps=8 if precision == "fp16" else 2)
    engine = objects["engine"]
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        assert_equal(dict(merge()["engine"]), dict(engine.state_dict()))
    assert Objects(objects).trained_parameters()
    steps, noticed = OptimizerSteps(objects), []
    with register_optimizer_step_post_hook(lambda it, *_: noticed.append(steps.followed(it))):
        for _ in range(3):
            step(engine)
    assert set(noticed) == {engine.basic_optimizer}
    assert steps.end_step()
    engine.backward(engine(inputs().to(engine.module[0].weight.dtype)).sum())
    engine.step()
    assert not steps.end_step()
    if stage:
        assert (engine.skipped_steps > 0) == (precision == "fp16")
        with pytest.raises(ConfigError, match="Pass the engine itself"):
            Objects({"model": engine.module, "optimizer": engine.optimizer})


def deepspeed_refusals():
    with pytest.raises(ConfigError, match="do not support DeepSpeed's elastic_checkpoint"):
        Objects({"engine": engine_of(2, "bf16", elastic_checkpoint=True)})
    with pytest.raises(ConfigError, match="at stage 2 in the checkpoint, and at stage 3"):
        load(saved({"engine": engine_of(2, "bf16")}), {"engine": engine_of(3, "bf16")})


TORCH = {
    "fsdp2": lambda: dtensors((4,), ("dp",)),
    "hsdp": lambda: dtensors((2, 2), ("replicate", "dp")),
    "fsdp2_and_tp": lambda: dtensors((2, 2), ("dp", "tp")),
    "zero_redundancy": zero_redundancy,
    "fsdp1": fsdp1,
    "fsdp1_zero2": lambda: fsdp1(sharding_strategy=ShardingStrategy.SHARD_GRAD_OP),
    "fsdp1_unsharded": lambda: fsdp1(
        sharding_strategy=ShardingStrategy.NO_SHARD, mixed_precision=MixedPrecision(torch.bfloat16)
    ),
    "fsdp1_mixed": lambda: fsdp1(
        use_orig_params=True, mixed_precision=MixedPrecision(torch.bfloat16, torch.float32)
    ),
}
DEEPSPEED = {
    f"deepspeed_{stage}_{precision}": functools.partial(deepspeed_engine, stage, precision)
    for stage in range(4)
    for precision in ("fp32", "bf16", "fp16")
} | {
    "deepspeed_1_bf16+fp32": lambda: deepspeed_engine(1, "bf16+fp32"),
    "deepspeed_refusals": deepspeed_refusals,
    "deepspeed_2_offload": lambda: deepspeed_engine(2, "bf16", offload_optimizer={"device": "cpu"}),
    "deepspeed_3_offload": lambda: deepspeed_engine(3, "bf16", offload_optimizer={"device": "cpu"}),
}


def run(rank, ranks, folder):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks))
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=ranks)
    for name in sys.argv[2:]:
        (TORCH | DEEPSPEED | {"torchao": torchao})[name]()
        dist.barrier()
        if rank == 0:
            print("passed", name, flush=True)


if __name__ == "__main__":
    # This imports what each rank would otherwise import again.
    torch.optim.Adam([torch.zeros(1)]).step()
    with tempfile.TemporaryDirectory() as folder:
        ranks = int(sys.argv[1])
        torch.multiprocessing.start_processes(run, (ranks, folder), ranks, start_method="fork")

"""Every way of restoring state puts each tensor on the right device."""

import collections
import contextlib
import gc
from pathlib import Path

import msgspec
import pytest
import torch

import everstep as es
from everstep.memory import state_files
from everstep.memory.nodes.buffers import Buffer
from everstep.replica_groups.checkpoints.tree import empty_state
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.state.registry import Part, Registry
from everstep.state.layout import flatten, lay_out
from everstep.state.packing import pack, unpack
from tests.gpu import EMULATED
from tests.gpu.devices_script import Average
from tests.replica_groups.whole_jobs.conftest import start
from tests.support.kit.groups import Processes
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin

__all__ = ["start"]

pytestmark = EMULATED

LARGE_BYTES = 32 << 20


def described(state):
    return {path: (str(it.device), it.tolist()) for path, it in flatten(state)[1].items()}


def step_with_checkpoints(folder, **objects):
    """Resume from the folder if it has a checkpoint, and save another."""
    with es.Manager() as manager:
        for name, it in objects.items():
            manager.register(name, it)
        es.Checkpointer(manager, folder)
        manager.start_step()
        assert manager.should_commit()


def load(state, /, **dicts):
    live_state = LiveState(Registry())
    for name, own in dicts.items():
        live_state.register(
            Part(name, own.copy, own.update, own, is_scripts=True), may_replace=False
        )
    live_state.load(state)


def large(value):
    return torch.full((LARGE_BYTES // 4,), float(value), device="cuda")


@contextlib.contextmanager
def room_for(large_tensors):
    gc.collect()
    torch.cuda.empty_cache()
    limit = torch.cuda.memory_reserved() + (large_tensors + 0.75) * LARGE_BYTES
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.mem_get_info()[1])
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


def trained_state(gpu):
    values = torch.arange(6.0).view(2, 3)
    return {
        "gpu": values.to(gpu).t(),
        "cpu": values,
        "grown": values.to(gpu),
        "placeholder": values.to(gpu),
        "none": values.to(gpu),
        "new": collections.deque([(values.to(gpu), values + 1)]),
    }


def initial_state(gpu):
    return {
        "gpu": torch.zeros(2, 3, device=gpu).t(),
        "cpu": torch.zeros(2, 3),
        "grown": torch.zeros(1, 3, device=gpu),
        "placeholder": torch.empty(0),
        "none": None,
    }


def test_the_start_a_rejoin_and_a_rerun_after_the_loop_keep_all_devices(start):
    job = start("--no-standby", Path(__file__).with_name("devices_script.py"), 1).wait()
    before, rerun = (it["tensors"] for it in job.said("end", rank=0))
    assert rerun == before
    assert rerun["best"][0] == "cuda:0"
    for said in job.said("end"):
        for name, (device, values) in said["tensors"].items():
            assert device == ("cpu" if "cpu" in name else f"cuda:{said['rank']}"), name
            assert values == before[name][1], name
    assert "same device" not in job.log


def train_with_functions(run):
    net = torch.nn.Linear(300, 300).cuda()
    model, optimizer = wrap(run.manager, net, torch.optim.AdamW(net.parameters()))
    weight = net.weight.detach()
    state = {"ema": weight.clone(), "rows": weight[:1].clone()}
    run.manager.register_state_dict_fn("default", state.update, state.copy)
    while run.manager.current_step() < run.end:
        if run.note(make_step(model, optimizer, run.batch(2, 300).cuda())):
            state["ema"].lerp_(weight, 0.5)
            state["rows"] = torch.cat([state["rows"], weight[:1]])
    return {name: it.cpu() for name, it in state.items()}


@pytest.mark.parametrize("join", ["wait", "run_along"])
def test_state_that_functions_load_stays_on_the_gpu_in_the_native_loop(join):
    member, joiner = with_a_rejoin(train_with_functions, on=Processes(), join=join, backend="nccl")
    torch.testing.assert_close(joiner.seen, member.seen, rtol=0, atol=0)


def test_a_checkpoint_from_another_gpu_resumes_on_this_one(tmp_path):
    step_with_checkpoints(tmp_path, state=trained_state("cuda:0"))
    state = initial_state("cuda:1")
    step_with_checkpoints(tmp_path, state=state)
    assert described(state) == described(trained_state("cuda:1"))


def test_an_in_memory_checkpoint_from_another_gpu_resumes_on_this_one():
    files = Buffer(), Buffer()
    state_files.StateView({"state": trained_state("cuda:0")}, b"", set()).copy(*files, 0, 1)
    current = {"state": initial_state("cuda:1")}
    read = state_files.read_state([it.data for it in files], current, ["state"])
    assert described(read["state"]) == described(trained_state("cuda:1"))


def test_a_checkpoint_of_a_job_on_cpus_resumes_on_the_gpu(tmp_path):
    step_with_checkpoints(tmp_path, average=Average(torch.ones(3)))
    average = Average(torch.zeros(3).cuda())
    step_with_checkpoints(tmp_path, average=average)
    assert torch.equal(average.tensors[0], torch.ones(3).cuda())


def test_tensors_that_the_script_has_moved_return_to_where_they_were_saved(tmp_path):
    saved = {"best": torch.ones(3), "center": torch.ones(3).cuda()}
    step_with_checkpoints(tmp_path, state=saved)
    state = {"best": torch.zeros(3).cuda(), "center": torch.zeros(3)}
    step_with_checkpoints(tmp_path, state=state)
    assert described(state) == described(saved)


def test_an_object_that_clones_its_state_resumes_on_a_full_gpu(tmp_path):
    step_with_checkpoints(tmp_path, average=Average(large(1)))
    average = Average(large(0))
    with room_for(0):
        step_with_checkpoints(tmp_path, average=average)
    assert torch.equal(average.tensors[0], large(1))


class WithExtraState(torch.nn.Linear):
    scale = None

    def get_extra_state(self):
        return {"scale": self.scale}

    def set_extra_state(self, state):
        self.scale = state["scale"]


def test_a_modules_extra_state_and_an_optimizers_settings_return_to_the_gpu(tmp_path):
    def make():
        module = WithExtraState(2, 2).cuda()
        return {"module": module, "optimizer": torch.optim.AdamW(module.parameters())}

    saved, resumed = make(), make()
    saved["module"](torch.ones(2).cuda()).sum().backward()
    saved["optimizer"].step()
    saved["module"].scale = torch.ones(2).cuda()
    saved["optimizer"].param_groups[0]["estimate"] = torch.ones(2).cuda()
    step_with_checkpoints(tmp_path, **saved)
    step_with_checkpoints(tmp_path, **resumed)
    for name, it in saved.items():
        assert described(resumed[name].state_dict()) == described(it.state_dict())


def test_a_checkpoint_without_devices_follows_the_script_and_names_what_is_new(caplog):
    manifest, _ = lay_out({"ema": {"known": torch.ones(2), "new": torch.ones(2)}})
    ema = {"known": torch.zeros(2).cuda()}
    state, _ = empty_state(msgspec.structs.replace(manifest, on_gpu=None), {"ema": ema})
    load(state, ema=ema)
    assert ema["known"].is_cuda
    assert "ema['new'] was restored on the CPU" in caplog.text


def test_views_that_are_passed_on_through_host_memory_share_gpu_memory_again():
    flat = torch.zeros(8).cuda()
    passed_on = unpack(pack({"state": {"flat": flat, "tail": flat[4:]}}))
    state = {}
    load(unpack(pack(passed_on)), state=state)
    state["flat"] += 1
    assert torch.equal(state["tail"], torch.ones(4).cuda())


def test_a_tensor_that_the_script_uses_elsewhere_is_not_overwritten():
    zeros = torch.zeros(2).cuda()
    state = {"hidden": zeros}
    load(unpack(pack({"state": {"hidden": zeros + 1}})), state=state)
    assert torch.equal(state["hidden"], zeros + 1)


def test_a_resume_needs_no_room_for_a_second_copy(tmp_path):
    step_with_checkpoints(tmp_path, ema={"weight": large(1)})
    ema = {"weight": large(0)}
    with room_for(0):
        step_with_checkpoints(tmp_path, ema=ema)
    assert torch.equal(ema["weight"], large(1))


def test_on_a_full_gpu_parts_that_begin_with_one_tensor_get_their_own_values():
    state = unpack(pack({"ema": {"weight": large(1)}, "best": {"weight": large(2)}}))
    ema = {"weight": large(0)}
    best = dict(ema)
    with room_for(1):
        load(state, ema=ema, best=best)
    assert torch.equal(ema["weight"], large(1))
    assert torch.equal(best["weight"], large(2))


def test_on_a_full_gpu_the_weights_are_kept_and_what_does_not_fit_is_named(tmp_path, caplog):
    module = torch.nn.ParameterDict({"weight": large(1)})
    step_with_checkpoints(tmp_path, module=module, best={"weight": large(2)})
    best = module.state_dict()
    with room_for(0):
        step_with_checkpoints(tmp_path, module=module, best=best)
    assert torch.equal(module["weight"], large(1))
    assert torch.equal(best["weight"], large(2).cpu())
    assert "the GPU has no room for best['weight']" in caplog.text

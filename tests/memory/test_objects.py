"""Each kind of object gets its state back, and a checkpoint of other objects is refused by name."""

import argparse
import builtins
import collections
import dataclasses
import datetime
import enum
import pathlib
import random
import sys
import threading
import types

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR, LRScheduler
from torch.testing._internal.two_tensor import TwoTensor

from everstep.errors import ConfigError, StateMismatch
from everstep.memory.checks.unrestorable import Unrestorable
from everstep.memory.optimizer_steps import OptimizerSteps
from everstep.state.objects import Objects
from tests.memory.states import load, saved

Point = collections.namedtuple("Point", "x y")
Phase = enum.Enum("Phase", "WARMUP DECAY")


class Meter:
    def __init__(self):
        self.window = collections.deque(maxlen=2)
        self.total = 0

    def add(self, value):
        self.window.append(value)
        self.total += value


@dataclasses.dataclass(frozen=True, slots=True)
class Best:
    loss: float
    path: pathlib.Path


class Attributes(dict):
    __getattr__ = dict.__getitem__


class Lenient:
    """Like torchtitan's wrapper, it ignores the keys that do not fit."""

    def __init__(self, module):
        self.state_dict = module.state_dict
        self.load_state_dict = lambda state: module.load_state_dict(state, strict=False)


def layers(count, width=4):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(count)))


def with_optimizer(model, kind=torch.optim.Adam, **options):
    return {"model": model, "optimizer": kind(model.parameters(), **options)}


def train(objects, steps=2, width=4):
    for _ in range(steps):
        loss = objects["model"](torch.linspace(-1, 1, 16 * width).view(16, width)).square().mean()
        loss.backward()
        objects["optimizer"].step()
        objects["model"].zero_grad()
    return loss.item()


def assert_continues_exactly(make, width=4):
    first, second = make(), make()
    train(first, width=width)
    files = saved(first, slices=2)
    # A resume within an epoch loads twice.
    load(files, second)
    load(files, second)
    assert train(second, 3, width) == train(first, 3, width)
    return second


@pytest.mark.parametrize(
    "value",
    [
        *(Point(1, [2]), Phase.DECAY, torch.bfloat16, torch.device("cpu"), Attributes(a=[1])),
        *(Best(0.5, pathlib.Path("best.pt")), datetime.datetime(2020, 1, 2, 3)),
        *(datetime.timedelta(1, 2), argparse.Namespace(a=1), types.SimpleNamespace(a=Point(1, 2))),
        *(collections.UserList([1]), collections.UserDict(a=1), types.MappingProxyType({"a": 1})),
        *(collections.defaultdict(list, a=[1]), collections.Counter(a=2), torch.ones(1).max(0)),
        *([builtins.frozendict(a=[1])] if sys.version_info >= (3, 15) else []),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_the_restarted_script_lacks_is_made_again(value):
    progress = {}
    files = saved({"progress": {"value": value}})
    for _ in range(2):
        load(files, {"progress": progress})
        assert progress == {"value": value}
        assert type(progress["value"]) is type(value)


def test_meters_are_restored_in_place_and_stay_one_object_wherever_they_occur():
    def make():
        loss = Meter()
        log = types.SimpleNamespace(shown=[loss], others=collections.defaultdict(Meter))
        log.format, log.noise, loss.owner = lambda: "", random.Random(0), log
        return {"loss": loss, "log": log}

    first, second = make(), make()
    window = second["loss"].window
    for value in (1, 2, 3):
        first["loss"].add(value)
        first["log"].others["top1"].add(first["log"].noise.random())
    load(saved(first), second)

    loss, log = second.values()
    assert (loss.total, list(window)) == (6, [2, 3])
    assert (log.shown, loss.owner) == ([loss], log)
    assert vars(log.others["top1"]) == vars(first["log"].others["top1"])
    assert log.others["new"].total == 0
    assert log.noise.random() == first["log"].noise.random()


def test_a_scheduler_within_a_scheduler_keeps_driving_the_scripts_optimizer():
    class Warmup(LRScheduler):
        def __init__(self, optimizer):
            self.optimizer, self.after = optimizer, ExponentialLR(optimizer, 0.5)

    def make():
        objects = with_optimizer(layers(1), lr=1.0)
        train(objects)
        return objects | {"scheduler": Warmup(objects["optimizer"])}

    first, second = make(), make()
    first["scheduler"].after.step()
    load(saved(first), second)
    second["scheduler"].after.step()

    assert second["scheduler"].after.last_epoch == 2
    assert second["optimizer"].param_groups[0]["lr"] == 0.25


def test_an_optimizers_parameters_that_are_in_no_module_are_saved_and_count_as_trained():
    def make(value):
        master = torch.full((3,), value, requires_grad=True)
        return master, {"model": layers(1), "optimizer": torch.optim.SGD([master])}

    master, objects = make(0.0)
    load(saved(make(7.0)[1]), objects)

    assert master.tolist() == [7.0] * 3
    assert [it.data_ptr() for it in Objects(objects).trained_parameters()] == [master.data_ptr()]


@pytest.mark.parametrize("added_again", [[], [1], [2], [1, 2]])
def test_parameter_groups_return_whether_or_not_the_script_adds_them_again(added_again):
    def make():
        model = layers(3)
        model[1:].requires_grad_(False)
        return {"model": model, "optimizer": torch.optim.Adam(model[0].parameters())}

    def unfreeze(objects, numbers):
        for number in numbers:
            layer = objects["model"][number].requires_grad_()
            objects["optimizer"].add_param_group({"params": layer.parameters(), "lr": number / 10})

    first, second = make(), make()
    unfreeze(first, [1, 2])
    train(first)
    files = saved(first)
    load(files, second, is_final=False)
    unfreeze(second, added_again)
    load(files, second)

    assert train(second) == train(first)


def test_subclasses_and_sparse_tensors_keep_their_class_and_layout():
    class Mask(torch.Tensor):
        pass

    pair = TwoTensor(torch.zeros(2), torch.zeros(2))
    state = {"pair": pair}
    tensors = {name: TwoTensor(torch.ones(2), torch.full((2,), 2.0)) for name in ("pair", "new")}
    tensors |= {"mask": torch.ones(2).as_subclass(Mask), "sparse": torch.eye(2).to_sparse()}
    load(saved({"state": tensors}), {"state": state})

    assert state["pair"] is pair
    assert pair.b.tolist() == state["new"].b.tolist() == [2, 2]
    assert type(state["mask"]) is Mask
    torch.testing.assert_close(state["sparse"], tensors["sparse"])


def test_a_module_may_create_its_tensors_as_it_loads_them():
    lazy, trained = nn.LazyLinear(4), nn.Linear(4, 4)
    load(saved({"model": trained}), {"model": lazy})
    assert torch.equal(lazy.weight, trained.weight)


def test_a_value_that_cannot_be_saved_is_named():
    objects = with_optimizer(layers(1))
    objects["optimizer"].param_groups[0]["log"] = types.SimpleNamespace(lock=threading.Lock())
    with pytest.raises(ConfigError, match=r"optimizer.*param_groups.0.log.lock is a lock, which"):
        saved(objects)


def test_a_stateful_sampler_within_another_object_is_refused():
    class Counting(Lenient, torch.utils.data.Sampler):
        pass

    with pytest.raises(ConfigError, match=r"data.sampler is a Counting.*name of its own"):
        Objects({"data": {"sampler": Counting(layers(1))}})


def test_a_wrapper_of_several_optimizers_steps_with_each_of_them():
    *inner, other = (torch.optim.SGD(it.parameters()) for it in layers(3))

    class Combined(torch.optim.Optimizer):
        def __init__(self):
            self.param_groups = [group for it in inner for group in it.param_groups]

    steps = OptimizerSteps({"optimizer": (combined := Combined())})
    assert [steps.followed(it) for it in (*inner, other)] == [combined, combined, None]


def test_a_module_that_enters_a_dict_during_the_training_is_reported_at_the_save():
    progress = {"early": layers(1)}
    objects = Objects({"progress": progress})
    check = Unrestorable(objects)
    progress |= {"early": layers(1), "meter": Meter()}
    assert "within the loop" not in "".join(check.warnings())
    progress["best"] = layers(1)
    assert "progress.best was created within the loop" in check.warnings()[0]


def reversed_adam(parameters):
    return torch.optim.Adam(list(parameters)[::-1])


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ({"a": {}, "b": {}}, {"a": {}}, "the script has no 'b'"),
        ({"a": {}}, {"a": {}, "b": random.Random()}, "the checkpoint has no 'b'"),
        ({"a": {}}, {"a": layers(1)}, "'a' is of kind Data in the checkpoint"),
        ({"a": {}}, {"a": Meter()}, "a is a dict in the checkpoint"),
        ({"a": layers(2)}, {"a": layers(1)}, "the script has no a.1.weight"),
        ({"a": layers(1)}, {"a": layers(1, 8)}, r"a.0.weight .*\(4, 4\) in the check.*\(8, 8\)"),
        ({"a": Lenient(layers(1))}, {"a": Lenient(layers(2))}, "checkpoint has no a.1.weight"),
        ({"a": {"ema": layers(1)}}, {"a": {}}, "a.ema is a Sequential .* before the loop"),
        (with_optimizer(layers(1)), with_optimizer(layers(1), torch.optim.SGD), "Adam .* SGD"),
        (
            with_optimizer(layers(1)),
            with_optimizer(layers(1), reversed_adam),
            "parameter 0 in group 0 of optimizer is model.0.weight .* model.0.bias",
        ),
    ],
)
def test_a_checkpoint_of_other_objects_is_refused_with_the_difference(before, after, message):
    with pytest.raises(StateMismatch, match=message):
        load(saved(before), after)


@pytest.mark.extra
@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "AdamWFp8"])
def test_torchaos_low_bit_optimizers_continue_exactly(name):
    import torchao.optim

    kind = getattr(torchao.optim, name)
    with torch.compiler.set_stance("force_eager"):
        objects = assert_continues_exactly(lambda: with_optimizer(layers(2, 64), kind), 64)
    moment = objects["optimizer"].state[objects["model"][0].weight]["exp_avg"]
    assert type(moment).__name__.startswith("OptimState")


@pytest.mark.extra
def test_torchaos_nf4_weights_are_restored():
    from torchao.quantization import to_nf4

    first, second = layers(2, 128)
    for layer in (first, second):
        layer.weight = nn.Parameter(to_nf4(layer.weight.detach()), requires_grad=False)
    load(saved({"model": first}), {"model": second})
    assert torch.equal(second.weight.get_original_weight(), first.weight.get_original_weight())


@pytest.mark.extra
@pytest.mark.parametrize("bits", [4, 8])
def test_qlora_continues_exactly(bits):
    import bitsandbytes as bnb
    import peft

    def make():
        torch.manual_seed(0)
        if bits == 4:
            layer = bnb.nn.Linear4bit(64, 64, quant_type="nf4", compute_dtype=torch.bfloat16)
        else:
            layer = bnb.nn.Linear8bitLt(64, 64, has_fp16_weights=False)
        base = nn.Sequential(layer).to("cpu")
        setattr(base, f"is_loaded_in_{bits}bit", True)
        model = peft.get_peft_model(base, peft.LoraConfig(r=64, target_modules=["0"]))
        return with_optimizer(model, bnb.optim.AdamW8bit)

    assert_continues_exactly(make, 64)


@pytest.mark.extra
def test_omegaconfs_containers_are_restored_even_if_they_are_read_only():
    from omegaconf import OmegaConf

    config = OmegaConf.create({"lr": 0.1, "betas": [0.8, "${lr}"]}, flags={"readonly": True})
    assert_continues_exactly(lambda: with_optimizer(layers(1), torch.optim.Adamax, **config))

    values = {"step": 3, "best": {"losses": [1.0, 0.5]}, "new": [{"a": 1}]}
    progress = OmegaConf.create({"step": 0, "best": {"losses": [9.0]}, "gone": 1})
    files = saved({"config": config, "progress": OmegaConf.create(values)})
    load(files, {"config": config, "progress": progress})
    assert progress == values

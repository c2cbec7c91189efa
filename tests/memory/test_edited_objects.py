"""A checkpoint loads into objects that the user has edited. test_next_job.py runs whole jobs."""

import collections
import dataclasses
import types

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from everstep.errors import StateMismatch
from everstep.memory.resuming.script_edits import ScriptEdits
from everstep.memory.state_files import read_state
from everstep.state.objects import Objects
from tests.memory.states import saved, views


def next_job(
    first, train, second, *, optional=(), job="second", is_recorded=True, own_resume=False
):
    """Save `first` after `train`, and load that into `second`. Return the lines for the log."""
    setup = ScriptEdits(Objects(first), (), "first").setup
    train()
    files = views(saved(first))
    objects = Objects(second)
    edits = ScriptEdits(objects, optional, job)
    edits.note_checkpoint(setup if is_recorded else None)
    edits.has_own_resume = own_resume
    # A resume loads twice.
    for _ in range(2):
        objects.load(read_state(files, objects.state(()), objects.dicts(), allowed=edits.allowed))
    lines = edits.about_load()
    return "\n".join("WARNING " * it.is_warning + it.text for it in lines)


@dataclasses.dataclass
class Meter:
    total: int = 0


def with_attributes(kind):
    def make(**values):
        instance = kind()
        vars(instance).update(values)
        return instance

    return make, vars


CONTAINERS = {
    "dict": (dict, lambda it: it),
    "defaultdict": (lambda **it: collections.defaultdict(int, it), lambda it: it),
    "nested dict": (lambda **it: {"a": {"b": it}}, lambda it: it["a"]["b"]),
    "dict in a list": (lambda **it: [it], lambda it: it[0]),
    "UserDict": (collections.UserDict, lambda it: it.data),
    "namespace": with_attributes(types.SimpleNamespace),
    "object": with_attributes(Meter),
}


@pytest.mark.parametrize("kind", CONTAINERS)
def test_a_new_key_keeps_its_value_and_one_that_the_training_has_deleted_stays_deleted(kind):
    make, table_of = CONTAINERS[kind]
    first = make(total=0, warmup=True)
    tokens = [torch.ones(2)]
    second = make(total=0, warmup=True, tokens=tokens)

    def train():
        table_of(first).update(total=7, best=0.5)
        del table_of(first)["warmup"]

    log = next_job({"progress": first}, train, {"progress": second})

    assert dict(table_of(second)) == {"total": 7, "best": 0.5, "tokens": tokens}
    assert table_of(second)["tokens"] is tokens
    assert log.startswith("new in the script, and not changed by the resume: progress.")
    assert log.endswith(".tokens")


def test_a_restart_of_the_same_job_drops_the_keys_of_the_scripts_own_newer_checkpoint():
    losses = {0: 0.9, 1: 0.8}
    assert not next_job({"losses": {0: 0.9}}, list, {"losses": losses}, job="first")
    assert losses == {0: 0.9}


def test_after_the_scripts_own_resume_a_key_is_new_only_where_the_training_adds_none():
    first = {"steps": 0, "seen": {}}
    second = {"steps": 47, "seen": {"cat": 9, "dog": 1}, "tokens": 0}

    def train():
        first.update(steps=40, seen={"cat": 8})

    log = next_job({"progress": first}, train, {"progress": second}, own_resume=True)

    assert second == {"steps": 40, "seen": {"cat": 8}, "tokens": 0}
    assert "WARNING the resume drops progress.seen.dog, which" in log


def test_a_checkpoint_of_0_8_drops_new_keys_and_names_them():
    progress = {"steps": 0, "tokens": 0, "spikes": []}
    log = next_job({"progress": {"steps": 5}}, list, {"progress": progress}, is_recorded=False)

    assert progress == {"steps": 5}
    assert log.startswith("WARNING the resume drops progress.tokens, progress.spikes, which")


def test_only_optional_objects_may_be_missing_and_the_error_shows_the_argument():
    first = {"progress": {"steps": 5}, "old": [1], "noise": torch.Generator()}
    second = {"progress": {"steps": 0}, "ema": nn.Linear(1, 1), "new": [2]}
    with pytest.raises(StateMismatch, match=r'pass optional=\["ema", "new", "noise", "old"\]'):
        next_job(first, list, second, optional=["ema"])
    assert second["progress"] == {"steps": 0}

    log = next_job(first, list, second, optional=["ema", "new", "noise", "old", "progress"])
    assert (second["progress"], second["new"]) == ({"steps": 5}, [2])
    assert "the checkpoint lacks it: the optional 'ema', 'new'" in log
    assert "the script lacks it: the optional 'noise', 'old'" in log


def training(model):
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}


def make_step(objects):
    for parameter in objects["model"].parameters():
        parameter.grad = torch.rand_like(parameter)
    objects["optimizer"].step()


@pytest.fixture
def process_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def compile_layer(model):
    model[0] = torch.compile(model[0], backend="eager")
    return model


WRAPPERS = {
    "none": lambda it: it,
    "DDP": DistributedDataParallel,
    "compiled DDP": lambda it: torch.compile(DistributedDataParallel(it), backend="eager"),
    "compiled layer": compile_layer,
}


@pytest.mark.parametrize(
    ("old", "new"), [("none", "compiled DDP"), ("DDP", "none"), ("compiled layer", "DDP")]
)
def test_a_wrapper_may_be_added_or_removed_and_the_weights_need_no_second_copy(
    process_group, old, new
):
    before, after = (
        training(WRAPPERS[it](nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))))
        for it in (old, new)
    )
    make_step(before)
    next(it for it in before["model"].buffers() if it.dtype == torch.int64).fill_(3)
    objects = Objects(after)
    state = read_state(views(saved(before)), objects.state(()), ())
    objects.load(state)

    own = list(after["model"].state_dict().values())
    torch.testing.assert_close(own, list(before["model"].state_dict().values()), rtol=0, atol=0)
    torch.testing.assert_close(*(it["optimizer"].state_dict()["state"] for it in (before, after)))
    assert [it.data_ptr() for it in state["model"].content.values()] == [
        it.data_ptr() for it in own
    ]


def test_keys_that_are_ambiguous_without_their_wrappers_are_refused(process_group):
    def make_model():
        model = nn.Linear(2, 2, bias=False)
        model.module = nn.Linear(2, 2, bias=False)
        return model

    with pytest.raises(StateMismatch, match=r"the script has no model\.weight"):
        next_job({"model": make_model()}, list, {"model": DistributedDataParallel(make_model())})

"""Sharded objects continue exactly, and one process can read the objects of all ranks."""

import collections
import re
import struct

import msgspec
import pytest
import torch
from torch import nn

from everstep.errors import ConfigError
from everstep.memory.merge import merge_ranks
from everstep.state.contents import tags
from everstep.state.manifest import Tagged
from tests.memory import sharded_states
from tests.memory.states import saved, views
from tests.support.kit.agents import ROOT

DEADLINE_S = 240.0
ONE_OF_EACH_KIND = ["fsdp2_and_tp", "zero_redundancy", "fsdp1"]


def merged(*objects_by_rank, **options):
    return merge_ranks(
        lambda it: views(saved(objects_by_rank[it])), len(objects_by_rank), **options
    )


def stage(*names):
    model = nn.Sequential(collections.OrderedDict((name, nn.Linear(2, 2)) for name in names))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.randn(2)).sum().backward()
    optimizer.step()
    return {"model": model, "optimizer": optimizer}


@pytest.mark.parametrize(
    ("ranks", "names"),
    [
        pytest.param(4, ONE_OF_EACH_KIND, id="torch"),
        pytest.param(
            4,
            [it for it in sharded_states.TORCH if it not in ONE_OF_EACH_KIND],
            id="torch-variants",
            marks=pytest.mark.soak(release=True),
        ),
        pytest.param(2, [*sharded_states.DEEPSPEED], id="deepspeed", marks=pytest.mark.extra),
        pytest.param(2, ["torchao"], id="torchao", marks=pytest.mark.extra),
    ],
)
def test_shards_continue_exactly_and_merge_into_what_the_library_gathers(spawn, ranks, names):
    variables = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    variables |= {"DS_ACCELERATOR": "cpu"}
    job = spawn([sharded_states.__file__, str(ranks), *names], env=variables)
    assert job.wait(DEADLINE_S) == 0, job.output()
    assert re.findall(r"passed (\S+)", job.stdout_path.read_text()) == names


def test_pipeline_stages_merge_into_the_whole_model_and_its_optimizer():
    first, second, whole = stage("a"), stage("b", "c"), stage("a", "b", "c")
    for name, state in merged(first, first, second, second).items():
        whole[name].load_state_dict(state)

    for part in (first, second):
        for name, parameter in part["model"].named_parameters():
            loaded = whole["model"].get_parameter(name)
            assert torch.equal(loaded, parameter)
            torch.testing.assert_close(
                whole["optimizer"].state[loaded], part["optimizer"].state[parameter]
            )


def test_different_parameters_under_one_name_are_refused_and_can_be_read_by_rank():
    ranks = stage("a"), stage("a")
    with pytest.raises(ConfigError, match=r"model.a.weight cannot be put together.*rank="):
        merged(*ranks)
    assert torch.equal(merged(*ranks, rank=1)["model"]["a.weight"], ranks[1]["model"].a.weight)


def test_plain_data_and_buffers_come_from_the_lowest_rank_that_has_the_object():
    first = {"norm": nn.BatchNorm1d(1), "progress": {"loss": 1.0}}
    second = {"norm": nn.BatchNorm1d(1), "progress": {"loss": 2.0, "more": 1}, "log": [3]}
    second["norm"](torch.ones(2, 1))

    assert merged(first, second)["norm"]["running_mean"] == 0
    assert merged(first, second, names=["progress", "log"]) == {"progress": {"loss": 1}, "log": [3]}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"names": ["modle"]}, r"no state of \['modle'\], only of \['model', 'optimizer'\]"),
        ({"names": "model"}, "must be a list"),
        ({"rank": 1}, "from 0 to 0"),
    ],
)
def test_a_wrong_selection_is_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        merged(stage("a"), **options)


def redescribed(own, **fields):
    (length,) = struct.unpack("<Q", own[-8:])
    description = msgspec.msgpack.encode(msgspec.msgpack.decode(own[-8 - length : -8]) | fields)
    return own[: -8 - length] + description + struct.pack("<Q", len(description))


def test_a_tensor_is_read_from_the_place_that_the_file_names():
    tensor = torch.arange(5000.0)
    own, slice_ = saved({"data": {"tensor": tensor}}, slices=1)
    moved = [redescribed(own, places=struct.pack("<IQ", 2, 3)), b"", b"pad" + slice_]

    assert torch.equal(merge_ranks(lambda _: views(moved), 1)["data"]["tensor"], tensor)
    with pytest.raises(ConfigError, match="missing or truncated"):
        merge_ranks(lambda _: views(moved[:2]), 1)
    with pytest.raises(ConfigError, match="have version 3"):
        merge_ranks(lambda _: views([redescribed(own, version=3), slice_]), 1)


def test_shards_whose_keys_release_0_9_has_not_recognized_are_refused():
    def stored(value):
        tag = tags.ModuleTag(parameters=("module.weight",))
        return {"all": {"model": Tagged(tag, {"weight": torch.tensor(value)})}}

    with pytest.raises(ConfigError, match="ranks have different values"):
        merged(stored(0), stored(1))
    assert merged(stored(0), stored(1), rank=1) == {"all": {"model": {"weight": 1}}}
    assert merged(stored(5), stored(5)) == {"all": {"model": {"weight": 5}}}

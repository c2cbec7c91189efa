"""The files of two ranks in recorded_parts/, which version 1 has written, stay readable.

They are `saved(objects_of(rank, 1.0))[0]`. Never write them again.
"""

import collections
import contextlib
import pathlib
import random
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.testing._internal.two_tensor import TwoTensor

from everstep.memory.merge import merge_ranks
from tests.memory.states import load, views

FOLDER = pathlib.Path(__file__).parent / "recorded_parts"


class Cursor(dict):
    state_dict = dict.copy
    load_state_dict = dict.update


@contextlib.contextmanager
def objects_of(rank, value):
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=2)
    try:
        mesh = dist.init_device_mesh("cpu", (2,))
        weight = DTensor.from_local(torch.full((2,), value + rank), mesh, [Shard(0)])
        model = torch.nn.ParameterDict({"weight": weight})
        optimizer = torch.optim.SGD([model.weight, torch.full((1,), value)], lr=value)
        progress = {
            "pair": TwoTensor(torch.zeros(1), torch.full((1,), value)),
            "sparse": (torch.eye(2) * value).to_sparse(),
            "paths": collections.defaultdict(list, best=[pathlib.Path(str(value))]),
            "noise": random.Random(value),
            "function": min,
        }
        cursor = Cursor({rank: SimpleNamespace(offset=value + rank)})
        others = {"progress": progress, "cursor": cursor, "generator": random.Random()}
        yield {"model": model, "optimizer": optimizer} | others
    finally:
        dist.destroy_process_group()


def files_of(rank):
    return [(FOLDER / f"version-1-rank-{rank}.bin").read_bytes()]


def assert_has_recorded_values(progress):
    assert progress["pair"].b == 1
    assert torch.equal(progress["sparse"].to_dense(), torch.eye(2))
    assert progress["paths"] == {"best": [pathlib.Path("1.0")]}


def test_a_rank_resumes_from_its_file():
    with objects_of(1, 5.0) as objects:
        load(files_of(1), objects)

    (group,) = objects["optimizer"].param_groups
    weight, master = group["params"]
    assert (weight.to_local().tolist(), master.item(), group["lr"]) == ([2, 2], 1, 1)
    assert objects["progress"]["noise"].random() == random.Random(1.0).random()
    assert_has_recorded_values(objects["progress"])


def test_one_process_reads_both_ranks():
    merged = merge_ranks(lambda rank: views(files_of(rank)), 2)

    assert merged["model"]["weight"].tolist() == [1, 1, 2, 2]
    assert merged["optimizer"]["parameters"] == {1: 1}
    assert merged["cursor"] == {0: SimpleNamespace(offset=1), 1: SimpleNamespace(offset=2)}
    assert_has_recorded_values(merged["progress"])

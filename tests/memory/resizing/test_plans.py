"""Which former shards and generators a new rank takes, without any job."""

import itertools
import math

import pytest
import torch

from everstep.core.memory.parts import home_of, origin_of, predecessors_of
from everstep.memory.options import Rule
from everstep.memory.resizing.generators import Hashes, new_seed
from everstep.memory.resizing.per_rank import Rules
from everstep.memory.resizing.shard_plan import plan
from everstep.state.contents import tags
from everstep.state.contents.assembly import place_of
from everstep.state.random_state import on_gpu

ROWS = tags.MeshPlacement("shard", 0)
COLUMNS = tags.MeshPlacement("shard", 1)
COPIES = tags.MeshPlacement("replicate")
LAYOUTS = [
    ((1,), (ROWS,)),
    ((3,), (ROWS,)),
    ((16,), (ROWS,)),
    ((2, 3), (COPIES, ROWS)),
    ((3, 2), (ROWS, COLUMNS)),
    ((2, 2), (ROWS, ROWS)),
    ((3, 2), (tags.MeshPlacement("shard", 0, split_factor=2), ROWS)),
]


def tag_at(layout, coordinate, shape):
    mesh = tags.Mesh(shape=layout[0], names=None, ranks=0, coordinate=coordinate)
    return tags.DTensorTag(mesh, layout[1], shape, (shape[1], 1))


def shard_of(whole, tag, coordinate=None):
    rows, columns = (list(itertools.chain(*it)) for it in place_of(tag, coordinate))
    return whole[rows][:, columns]


@pytest.mark.parametrize("shape", [(12, 4), (13, 5), (1, 3)])
def test_each_element_of_a_new_shard_is_read_once_from_the_right_place(shape):
    whole = torch.arange(1, 1 + math.prod(shape)).view(shape)
    for old, new in itertools.product(LAYOUTS, repeat=2):
        former = tag_at(old, tuple(it - 1 for it in old[0]), shape)
        for coordinate in itertools.product(*map(range, new[0])):
            tag = tag_at(new, coordinate, shape)
            shard = torch.zeros_like(shard_of(whole, tag))
            for block in plan(former, tag):
                shard[block.in_new] += shard_of(whole, former, block.coordinate)[block.in_former]
            assert torch.equal(shard, shard_of(whole, tag)), (old, new, coordinate)


def test_each_former_rank_has_one_home_and_rank_0_continues_rank_0():
    for old, new in itertools.product(range(1, 13), repeat=2):
        homes = [rank for rank in range(new) for _ in predecessors_of(rank, old, new)]
        assert homes == [home_of(it, old, new) for it in range(old)]
        assert origin_of(0, old, new) == 0
        assert all(0 <= origin_of(rank, old, new) < old for rank in range(new))


@pytest.mark.parametrize(
    ("seeded", "saved", "expected"),
    [
        pytest.param("abc", "xxy", "x1y", id="each has its own"),
        pytest.param("aabbcc", "xxxxyy", "xx11yy", id="pairs stay in step"),
        pytest.param("aabb", "xxxy", "xx11", id="a pair with two origins"),
        pytest.param("aaa", "xxx", "xxx", id="grown from one rank"),
        pytest.param("aaa", "xxy", "x1y", id="seeded alike but diverged"),
    ],
)
def test_ranks_draw_the_same_numbers_only_if_the_script_wants_that(seeded, saved, expected):
    hashes = dict(enumerate(Hashes(ord(a), ord(b)) for a, b in zip(seeded, saved, strict=True)))
    seeds = [new_seed(hashes, rank) for rank in hashes]
    numbers = {
        seed: str(number) for number, seed in enumerate(dict.fromkeys(filter(None, seeds)), 1)
    }
    assert "".join(numbers.get(seed, it) for seed, it in zip(seeds, saved, strict=True)) == expected


def test_a_rank_on_another_gpu_takes_its_generator_along():
    states = {"torch": b"t", "cuda:0": b"unused", "cuda:1": b"own"}
    assert on_gpu(states, 1, 0) == {"torch": b"t", "cuda:0": b"own", "cuda:1": b"unused"}


def test_a_buffer_has_its_rule_under_any_wrappers():
    rules = Rules({}, ["model.norm.running_mean"])
    assert rules.applying_to("model.module.norm.running_mean") is Rule.FIRST
    assert rules.has_rule_within("model._orig_mod.norm")
    assert rules.applying_to("model.module.norm.weight") is None

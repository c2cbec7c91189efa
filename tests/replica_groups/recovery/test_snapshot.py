"""A state arrives as it was, bit for bit; what cannot travel is named, with its path, before anything is copied."""

import collections
import enum
import random
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings

from everstep.errors import ConfigError
from everstep.recovery import Snapshot
from everstep.replica_groups.manager import Manager
from everstep.replica_groups.rng_state import RngState
from everstep.state.layout import check_travels
from everstep.state.manifest import DEPTH_MAX, DTYPES
from tests.replica_groups.recovery.trees import assembled, assert_same, carried, raw_tensor, trees


@given(trees())
@settings(max_examples=120)
def test_any_tree_arrives_equal_in_every_type_and_bit(state: dict[str, Any]) -> None:
    assert_same(carried(state), state)


@pytest.mark.parametrize("name", sorted(DTYPES))
def test_every_dtype_travels_contiguous_strided_and_transposed(name: str) -> None:
    base = raw_tensor(DTYPES[name], (6, 8))
    state = {"whole": base, "empty": base[:0], "one": base[0, 0]}
    assert_same(carried(state), state)
    for view in (base.T, base[:, ::3], base[1::2], base.as_strided((2, 2), (3, 5), 1)):
        assert_same(carried({"view": view}), {"view": view})


def test_a_module_an_optimizer_and_a_scheduler_arrive_as_their_state_dicts() -> None:
    module = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    optimizer = torch.optim.AdamW(module.parameters())
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 2, 5])
    module(torch.ones(2, 4)).sum().backward()
    optimizer.step()
    scheduler.step()
    state = {
        "model": module.state_dict(),
        "optimizer": optimizer.state_dict(),
        "scheduler": scheduler.state_dict(),
    }
    there = carried(state)
    assert_same(there, state)
    assert there["model"]._metadata == module.state_dict()._metadata  # type: ignore[attr-defined]
    assert isinstance(there["scheduler"]["milestones"], collections.Counter)
    optimizer.load_state_dict(there["optimizer"])
    scheduler.load_state_dict(there["scheduler"])


def test_random_number_generators_arrive() -> None:
    with Manager() as manager:
        registered = RngState(manager)
        here = registered.state_dict()
        there = carried({"rng": here})
        assert_same(there["rng"], here)
        drawn = (random.random(), np.random.rand(), torch.rand(3).tolist())
        registered.load_state_dict(there["rng"])
        assert (random.random(), np.random.rand(), torch.rand(3).tolist()) == drawn


def test_tied_tensors_travel_once_and_arrive_tied() -> None:
    base = torch.arange(12.0)
    state = {"a": base, "b": base.view(3, 4), "tail": base[4:], "column": base.view(3, 4)[:, 1]}
    snapshot = Snapshot.lend(state)
    assert snapshot.total_bytes == base.nbytes
    there = assembled(snapshot)
    assert_same(there, state)
    there["a"].zero_()
    assert all(not value.any() for value in there.values())


def test_views_of_one_buffer_that_do_not_overlap_bring_only_their_own_bytes() -> None:
    buffer = torch.arange(1000.0)
    snapshot = Snapshot.lend(
        {"a": buffer[10:20], "b": buffer[500:510], "column": buffer.view(100, 10)[60::7, 3]}
    )
    assert snapshot.total_bytes == 4 * (10 + 10 + 6)
    assert_same(
        assembled(snapshot), {"a": buffer[10:20], "b": buffer[500:510], "column": buffer[603::70]}
    )


def test_an_expanded_tensor_brings_its_one_element() -> None:
    snapshot = Snapshot.lend({"a": torch.ones(1).expand(1000)})
    assert snapshot.total_bytes == 4
    assert_same(assembled(snapshot), {"a": torch.ones(1000)})


def test_tensors_of_other_dtypes_may_be_tied() -> None:
    base = torch.arange(10.0, dtype=torch.float64)
    state = {
        "bytes": base.view(torch.uint8)[8:],
        "complex": torch.view_as_complex(base[2:].view(4, 2)),
    }
    assert_same(carried(state), state)


def test_tensors_made_apart_from_one_numpy_buffer_travel_whichever_comes_first() -> None:
    buffer = np.arange(16.0)
    short, long = torch.from_numpy(buffer[:4]), torch.from_numpy(buffer)
    assert_same(carried({"a": short, "b": long}), {"a": short, "b": long})


def test_conjugated_and_negated_views_arrive_resolved() -> None:
    value = torch.tensor([1 + 2j, 3 - 4j])
    there = carried({"conj": value.conj(), "neg": value.conj().imag})
    assert torch.equal(there["conj"], value.conj().resolve_conj())
    assert torch.equal(there["neg"], value.conj().imag)


def test_numpy_arrays_of_any_size_travel_beside_the_manifest() -> None:
    state = {
        "replay": np.arange(5_000_000, dtype=np.float32),
        "transposed": np.arange(6000, dtype=np.int16).reshape(2, 3000).T,
        "flags": np.arange(9000) % 3 == 0,
    }
    assert len(Snapshot.lend(state).manifest_bytes) < 4096
    for name, there in carried(state).items():
        assert there.dtype == state[name].dtype
        assert np.array_equal(there, state[name])


def test_what_arrives_simpler_than_it_left() -> None:
    grouped = collections.defaultdict(list, {"a": [1]})
    there = carried(
        {
            "grouped": grouped,
            "size": torch.Size([1, 2]),
            "parameter": torch.nn.Parameter(torch.ones(2)),
        }
    )
    assert type(there["grouped"]) is dict
    assert there["grouped"] == {"a": [1]}
    assert there["size"] == (1, 2)
    assert not there["parameter"].requires_grad


def test_an_empty_state_and_a_state_without_payload_travel() -> None:
    assert carried({}) == {}
    assert carried({"step": 3, "nothing": {}}) == {"step": 3, "nothing": {}}


class Colour(enum.IntEnum):
    RED = 1


class Named(tuple[int, ...]):
    pass


class Wrapped(torch.Tensor):
    pass


def freed() -> torch.Tensor:
    tensor = torch.ones(5)
    tensor.untyped_storage().resize_(0)
    return tensor


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (object(), "object"),
        ({object()}, "the key <object"),
        (Colour.RED, "Colour"),
        (Named((1,)), "Named"),
        (torch.float32, "dtype"),
        (torch.device("cpu"), "device"),
        (lambda: None, "function"),
        (torch.eye(3).to_sparse(), "sparse"),
        (torch.eye(3).to_sparse_csr(), "sparse"),
        (torch.nested.nested_tensor([torch.ones(2), torch.ones(3)]), "nested"),
        (torch.ones(2, device="meta"), "meta device"),
        (torch.ones(2).as_subclass(Wrapped), "Wrapped"),
        (torch.ones([1] * 65), "65 dimensions"),
        (freed(), "storage freed"),
        (np.array([object()]), "dtype object"),
        (np.array(["text"]), "dtype <U4"),
        (np.datetime64("2020-01-01"), "datetime64"),
        (np.ma.masked_array([1]), "MaskedArray"),
        ("\ud800", "surrogates"),
        ({torch.nn.ReLU(): 1}, "the key ReLU() of type ReLU; use strings"),
        ({("a", torch.ones(1)): 1}, "the key ('a', tensor([1.])) of type tuple; use strings"),
        ({"\udfff": 1}, "surrogates"),
    ],
    ids=lambda value: value if isinstance(value, str) and value.isascii() else "",
)
def test_what_cannot_travel_is_named_with_its_path(value: object, said: str) -> None:
    for look in (Snapshot.lend, check_travels):
        with pytest.raises(ConfigError) as caught:
            look({"model": {"fine": torch.ones(1), "list": [0, value]}})
        assert "model.list.1" in str(caught.value)
        assert said in str(caught.value)


def test_a_check_copies_no_array() -> None:
    check_travels({"a terabyte": np.broadcast_to(np.float32(0), (1 << 38,))})


@pytest.mark.parametrize("kind", [dict, collections.OrderedDict, collections.Counter])
def test_keys_arrive_as_python_accepts_them(kind: type) -> None:
    keys = [("a", 0), (("deep", 1.5), None), None, True, 2.5, 1 << 64, b"x", frozenset("ab"), 7, 1j]
    state = {"factors": kind({key: torch.tensor(at) for at, key in enumerate(keys)})}
    assert_same(carried(state), state)


def test_pythons_other_containers_arrive_as_they_are() -> None:
    state = {
        "seen": {1, "two", (3, 4)},
        "frozen": frozenset({1.5}),
        "window": collections.deque([1.0, 2.0], maxlen=5),
        "bytes": bytearray(b"abc"),
        "order": range(1, 1 << 70, 3),
    }
    there = carried({**state, "replay": collections.deque([(torch.ones(2), 1)])})
    assert_same(there.pop("replay")[0], (torch.ones(2), 1))
    assert_same(there, state)
    assert there["window"].maxlen == 5


def test_a_quantized_tensor_is_named_with_its_path() -> None:
    quantized = torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8)
    with pytest.raises(ConfigError, match=r"a\.b is a .*quantized"):
        Snapshot.lend({"a": {"b": quantized}})


def test_the_parts_of_a_state_are_called_by_name() -> None:
    with pytest.raises(ConfigError, match="not 3 of type int"):
        Snapshot.lend({3: 1})  # type: ignore[dict-item]


def test_a_state_that_contains_itself_is_refused_and_the_deepest_allowed_one_travels() -> None:
    ring: list[object] = []
    ring.append(ring)
    with pytest.raises(ConfigError, match="nested deeper"):
        Snapshot.lend({"ring": ring})
    deep: object = 1
    for _ in range(DEPTH_MAX - 1):
        deep = [deep]
    assert_same(carried({"deep": deep}), {"deep": deep})
    with pytest.raises(ConfigError, match="nested deeper"):
        Snapshot.lend({"deep": [deep]})


@pytest.mark.parametrize("chunk_bytes", [0, 1023, (64 << 20) + 1])
def test_chunks_have_a_sensible_size(chunk_bytes: int) -> None:
    with pytest.raises(ConfigError, match="chunk_bytes"):
        Snapshot.lend({}, chunk_bytes)

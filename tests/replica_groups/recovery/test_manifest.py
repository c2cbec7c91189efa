"""`decode` believes nothing: what it returns can be built, and all else is a RemoteProtocolError."""

from typing import Any

import msgspec
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.errors import ConfigError, RemoteProtocolError, StateMismatch
from everstep.recovery import Limits, Snapshot
from everstep.state.fit import check_fit
from everstep.state.manifest import (
    ARRAY,
    CHUNK_BYTES_MIN,
    FORMAT,
    ORDERED,
    RANGE,
    SHARDED,
    TENSOR,
    TUPLE,
    VERSION,
    Manifest,
    TensorNode,
    build,
    decode,
    encode,
    pack,
)
from tests.replica_groups.recovery.manifests import build_whole

LIMITS = Limits(manifest_bytes=1 << 16, payload_bytes=1 << 16)
HUGE = 1 << 62


def manifest(
    tree: object,
    *tensors: TensorNode,
    regions: tuple[int, ...] = (),
    chunk_bytes: int = CHUNK_BYTES_MIN,
) -> Manifest:
    return Manifest(FORMAT, VERSION, chunk_bytes, regions, tensors, msgspec.msgpack.encode(tree))


def of_one(region: int, dtype: str, shape: Any, strides: Any, offset: int, size: int) -> Manifest:
    return manifest(
        {"a": pack(TENSOR, 0)},
        TensorNode("a", region, dtype, shape, strides, offset),
        regions=(size,),
    )


def try_to_use(data: bytes) -> None:
    """As a receiver does: decode, compare, make the tensors. Only documented errors may come out."""
    try:
        decoded = decode(data, LIMITS)
        check_fit(
            build(decoded), {"a": torch.ones(2), "b": {"c": [torch.ones(1)]}}, frozenset({"b"})
        )
    except RemoteProtocolError, StateMismatch:
        pass
    try:
        decoded = decode(data, LIMITS)
    except RemoteProtocolError:
        return
    build_whole(decoded)


@given(st.binary(max_size=200))
def test_any_bytes_are_refused_or_sound(data: bytes) -> None:
    try_to_use(data)


@given(st.data())
@settings(max_examples=200)
def test_a_damaged_manifest_is_refused_or_sound(data: st.DataObject) -> None:
    state = {
        "a": torch.ones(3, 4).T,
        "b": {"c": [torch.ones(1), (1 << 80)], 5: "text"},
        "d": torch.ones(2)[:0],
    }
    damaged = bytearray(encode(Snapshot.lend(state).manifest))
    for _ in range(data.draw(st.integers(1, 3))):
        damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
    try_to_use(bytes(damaged))


def numbers() -> st.SearchStrategy[int]:
    return st.integers(-1, 5) | st.sampled_from([HUGE, HUGE - 1, 1 << 31, 1 << 33, (1 << 63) - 1])


def tensors() -> st.SearchStrategy[TensorNode]:
    tuples = st.lists(numbers(), max_size=3).map(tuple)
    dtypes = st.sampled_from(["float32", "uint8", "complex128", "int4", "qint8", "object", ""])
    return st.builds(TensorNode, st.just("a"), numbers(), dtypes, tuples, tuples, numbers())


def values() -> st.SearchStrategy[Any]:
    plain = numbers() | st.sampled_from([None, 1.5, "a", b"x", "<f4", "|O"])
    inner = st.recursive(
        plain, lambda some: st.lists(some, max_size=4) | st.dictionaries(st.text(max_size=1), some)
    )
    codes = st.sampled_from([*range(RANGE + 1), 99, -1])
    return inner | st.builds(pack, codes, inner | st.builds(pack, codes, inner))


@given(values(), tensors(), st.lists(numbers(), max_size=2), numbers())
@settings(max_examples=300)
def test_lies_about_shapes_places_and_kinds_are_refused(
    value: Any, tensor: TensorNode, sizes: list[int], chunk: int
) -> None:
    chunk_bytes = chunk if chunk > 5 else CHUNK_BYTES_MIN
    for tree in (value, {"a": value}, {"a": pack(TENSOR, 0), "b": value}):
        try_to_use(encode(manifest(tree, tensor, regions=tuple(sizes), chunk_bytes=chunk_bytes)))


SPREAD = {"a": pack(SHARDED, ("[S]", (2,), (1,), 0))}
BAD = {
    "the root is no dict": manifest([]),
    "a root key is no name": manifest({1: 1}),
    "no such tensor": manifest({"a": pack(TENSOR, 0)}),
    "no such kind": manifest({"a": pack(50, 0)}),
    "tensors of no number": manifest({"a": pack(TENSOR, "a")}),
    "a tuple of nothing": manifest({"a": pack(TUPLE, 5)}),
    "ordered without values": manifest({"a": pack(ORDERED, 5)}),
    "no such region": of_one(1, "float32", (1,), (1,), 0, 4),
    "negative region": of_one(-1, "float32", (1,), (1,), 0, 4),
    "longer than its region": of_one(0, "float32", (2,), (1,), 0, 4),
    "strided beyond its region": of_one(0, "float32", (2,), (2,), 0, 8),
    "shifted beyond its region": of_one(0, "float32", (1,), (1,), 1, 4),
    "empty but beyond its region": of_one(0, "float32", (0,), (1,), 1, 0),
    "negative shape": of_one(0, "float32", (-1,), (1,), 0, 4),
    "negative stride": of_one(0, "float32", (2,), (-1,), 1, 8),
    "negative offset": of_one(0, "float32", (1,), (1,), -1, 4),
    "strides of another length": of_one(0, "float32", (1,), (1, 1), 0, 4),
    "elements overflow": of_one(0, "float32", (HUGE, HUGE), (0, 0), 0, 4),
    "strides of an empty one overflow": of_one(0, "float32", (3, 0), (HUGE, 1), 0, 0),
    "65 dimensions": of_one(0, "uint8", (1,) * 65, (1,) * 65, 0, 1),
    "dtype": of_one(0, "object", (1,), (1,), 0, 8),
    "quantized": of_one(0, "qint8", (1,), (1,), 0, 1),
    "numpy object": manifest({"a": pack(ARRAY, ("|O8", (1,), bytes(8), False))}),
    "array of another size": manifest({"a": pack(ARRAY, ("<f4", (2,), bytes(4), False))}),
    "empty array too big": manifest({"a": pack(ARRAY, ("<f8", (3, HUGE), b"", False))}),
    "spread without a part": manifest(SPREAD),
    "spread in other dimensions": manifest({"a": pack(SHARDED, ("[S]", (2, 3), (1,), 0))}),
    "spread over too much": manifest({"a": pack(SHARDED, ("[S]", (1 << 40, 1 << 40), (1, 1), 0))}),
    "negative size": manifest({}, regions=(-4,)),
    "oversize": of_one(0, "uint8", (1 << 20,), (1,), 0, 1 << 20),
    "tiny chunks": manifest({}, chunk_bytes=1),
    "huge chunks": manifest({}, chunk_bytes=1 << 40),
    "format": Manifest("pickle", VERSION, CHUNK_BYTES_MIN, (), (), b"\x80"),
    "version": Manifest(FORMAT, VERSION + 1, CHUNK_BYTES_MIN, (), (), b"\x80"),
}


@pytest.mark.parametrize("name", BAD)
def test_an_unsound_manifest_is_refused(name: str) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(encode(BAD[name]), LIMITS)


def test_something_else_altogether_is_refused() -> None:
    sound = encode(manifest({}))
    for foreign in (
        b"",
        b"\x80\x04K\x01.",
        b"<html>",
        sound[:-1],
        sound + b"\0",
        msgspec.msgpack.encode({"nodes": 1}),
    ):
        with pytest.raises(RemoteProtocolError):
            decode(foreign, LIMITS)
    with pytest.raises(RemoteProtocolError, match="at most 3 are accepted"):
        decode(sound, Limits(manifest_bytes=3))


# ---- whether it fits


def fit(theirs: dict[str, Any], own: dict[str, Any]) -> None:
    check_fit(build(Snapshot.lend(theirs).manifest), own, frozenset({"model"}))


def test_a_member_that_has_not_stepped_accepts_a_full_optimizer() -> None:
    def state_of(steps: int) -> dict[str, Any]:
        module = torch.nn.Linear(3, 2)
        optimizer = torch.optim.AdamW(module.parameters())
        for _ in range(steps):
            module(torch.ones(1, 3)).sum().backward()
            optimizer.step()
        return {"model": module.state_dict(), "optimizer": optimizer.state_dict()}

    fit(state_of(2), state_of(0))
    fit(state_of(2), state_of(1))
    fit(state_of(0), state_of(1))


def test_a_mismatch_names_the_path_and_both_shapes_or_dtypes() -> None:
    own = {
        "model": {"w": torch.ones(2, 3), "b": torch.ones(2)},
        "optimizer": {"state": {0: {"m": torch.ones(2, 3)}}},
    }
    peer = {
        "model": {"w": torch.ones(3, 2), "b": torch.ones(2).half()},
        "optimizer": {"state": {0: {"m": [1]}}},
    }
    with pytest.raises(StateMismatch) as caught:
        fit(peer, own)
    said = str(caught.value)
    assert (
        "model.w is a float32 tensor of shape (2, 3) here and a float32 tensor of shape (3, 2) there"
        in said
    )
    assert (
        "model.b is a float32 tensor of shape (2,) here and a float16 tensor of shape (2,) there"
        in said
    )
    assert "optimizer.state.0.m is a float32 tensor of shape (2, 3) here and a list there" in said
    assert isinstance(caught.value, ConfigError)


@pytest.mark.parametrize(
    ("theirs", "own", "said"),
    [
        ({"model": {}}, {"model": {"w": torch.ones(1)}}, "model.w is missing there"),
        ({"model": {"w": torch.ones(1)}}, {"model": {}}, "model.w is unknown here"),
        ({"model": {"1.w": 1}}, {"model": {"0.w": 1}}, "model.0.w is missing there"),
        ({"a": {"x": torch.ones(1)}}, {"a": {"x": torch.ones(3)}}, "of shape (1,) there"),
        ({"a": {"x": torch.ones(3, 3)}}, {"a": {"x": torch.ones(2, 2)}}, "of shape (3, 3) there"),
        ({"model": {"w": torch.ones(3)}}, {"model": {"w": torch.ones(1)}}, "of shape (3,) there"),
        ({"model": {}}, {"model": {}, "ema": {}}, "ema is missing there"),
        ({"model": {"w": 1}}, {"model": {"w": torch.ones(1)}}, "here and a int there"),
        (
            {"model": {"w": torch.ones(1)}},
            {"model": {"w": 1}},
            "model.w is a int here and a float32 tensor",
        ),
        (
            {"model": {"w": [1]}},
            {"model": {"w": [1, 2]}},
            "model.w has 2 elements here and 1 there",
        ),
        ({"model": {}, "a": 1}, {"model": {}, "a": {}}, "a is a dict here and a int there"),
        ({"model": {}}, {"model": {str(i): 1 for i in range(20)}}, "and others"),
    ],
)
def test_the_model_must_be_the_same_and_what_else_is_here_must_be_there(
    theirs: dict[str, Any], own: dict[str, Any], said: str
) -> None:
    with pytest.raises(StateMismatch) as caught:
        fit(theirs, own)
    assert said in str(caught.value)


def test_a_tensor_outside_of_the_model_may_have_grown() -> None:
    fit({"replay": {"seen": torch.ones(9, 4)}}, {"replay": {"seen": torch.ones(1, 4)}})
    fit({"replay": {"seen": torch.ones(9, 4).long()}}, {"replay": {"seen": torch.empty(0)}})


@pytest.mark.parametrize(
    "names",
    [
        ["0.weight_orig", "0.weight_mask"],
        ["0.parametrizations.weight.original"],
        ["0.weight", "0.mask"],
        ["0.weight", "target.0.weight"],
    ],
)
def test_a_model_that_the_script_has_changed_meanwhile_is_fetched(names: list[str]) -> None:
    own = {"model": {"0.weight": torch.ones(1)}, "model.trained": {"which": "1"}}
    theirs = {**own, "model": dict.fromkeys(names, torch.ones(1))}
    fit(theirs, own)
    with pytest.raises(StateMismatch, match="is unknown here"):
        fit({**theirs, "model.trained": {"which": "11"}}, own)
    with pytest.raises(StateMismatch, match=r"model\.0\.weight is missing there"):
        fit({**own, "model": {"1.weight": torch.ones(1)}}, own)


def test_outside_of_the_model_and_in_extra_state_either_may_have_more() -> None:
    fit({"a": {"x": [1, 2], "y": None}, "model": {}}, {"a": {"x": [1], "z": 1}, "model": {}})
    fit({"model.ema": {"x": 1}, "model": {}}, {"model.ema": {}, "model": {}})
    fit({"model": {}, "an optimizer that this script is going to make": {}}, {"model": {}})
    fit({"model": {"0._extra_state": torch.ones(9)}}, {"model": {"0._extra_state": None}})

"""What is written can be read: by the job, by a group that joins it, and by torch's own tools."""

import collections

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from hypothesis import example, given, settings
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import everstep as es
from everstep.recovery import Snapshot
from everstep.state.manifest import DEPTH_MAX, DESCRIPTION_BYTES_MAX, DTYPES
from tests.replica_groups.checkpoints.training import saved, wait_for_saves
from tests.replica_groups.recovery.trees import assert_same, carried, raw_tensor, trees
from tests.support.kit.groups import run_groups

pytestmark = pytest.mark.filterwarnings(
    "ignore:torch.distributed is", "ignore:ComplexHalf support is experimental"
)

MIB = bytes(1 << 20)


def train(folder, state, steps, after_step=lambda step: None, **options):
    """Run a job up to `steps`, with `state` registered. Return what it has loaded, if anything."""
    loaded = []
    with es.Manager() as manager:
        manager.register_state_dict_fn("own", loaded.append, lambda: state)
        checkpointer = es.Checkpointer(manager, folder, **options)
        for step in manager.steps(steps):
            assert manager.should_commit()
            after_step(step + 1)
    assert checkpointer.failure is None
    return loaded[0] if loaded else None


def assert_comes_back(folder, state):
    train(folder, state, 1)
    assert_same(train(folder, {}, 1), state)
    assert_same(carried(state), state)


@given(trees())
@example({"a": (collections.defaultdict(lambda: 0, a=1),)})
@example({"a": collections.deque([torch.ones(2), np.arange(9000)])})
@settings(max_examples=20)
def test_any_state_is_read_back_equal_from_a_checkpoint_and_from_a_donor(tmp_path_factory, state):
    assert_comes_back(tmp_path_factory.mktemp("state"), state)


@pytest.mark.soak
@given(trees())
@settings(max_examples=2000)
def test_so_are_many_more(tmp_path_factory, state):
    assert_comes_back(tmp_path_factory.mktemp("state"), state)


def test_every_dtype_is_read_back_contiguous_strided_and_transposed(tmp_path):
    bases = {name: raw_tensor(dtype, (6, 8)) for name, dtype in DTYPES.items()}
    state = {name: [it, it.T, it[:, ::3], it[:0], it[0, 0]] for name, it in bases.items()}
    assert_comes_back(tmp_path, state)
    dcp_to_torch_save(tmp_path / "step-1", tmp_path / "all.pt")


@pytest.mark.parametrize(
    "wrap",
    [
        lambda inner: [inner],
        pytest.param(lambda inner: (inner,), marks=pytest.mark.soak(release=True)),
        pytest.param(
            lambda inner: collections.deque([inner]), marks=pytest.mark.soak(release=True)
        ),
        lambda inner: collections.OrderedDict({1.5: inner}),
    ],
    ids=["list", "tuple", "deque", "dict"],
)
@pytest.mark.parametrize(
    "innermost",
    [pytest.param(1, marks=pytest.mark.soak(release=True)), torch.ones(1)],
    ids=["number", "tensor"],
)
def test_the_deepest_state_is_read_back_and_a_deeper_one_is_refused(tmp_path, wrap, innermost):
    """If each level doubled the work, this would never end."""
    deep = {"a": innermost}
    for _ in range(DEPTH_MAX - 3):
        deep = wrap(deep)
    assert_comes_back(tmp_path / "deep", {"deep": deep})
    with pytest.raises(es.ConfigError, match=f"nested deeper than {DEPTH_MAX}"):
        train(tmp_path / "deeper", {"deep": wrap(deep)}, 3)


# ---- torch's own tools


def for_tools(n):
    return {
        "history": [
            {"loss": n / 2, "name": f"n{n}", "seen": [n, n], "best": None},
            {"big": n << 70},
        ],
        "whole": [[n], (n, {"lr": n}), b"\xff" * n, {n}],
        "split": [n, [torch.full((2,), n)]],
        "arrays": {"small": np.arange(2) + n, "large": np.arange(200_000) + n},
        "window": collections.deque([torch.full((2,), n), n]),
    }


def test_torchs_tools_read_every_value_under_its_usual_name(tmp_path):
    train(tmp_path, for_tools(3), 1)
    state = {"own": for_tools(0)}
    dcp.load(state, checkpoint_id=tmp_path / "step-1")
    assert_same(state["own"], for_tools(3))
    dcp_to_torch_save(tmp_path / "step-1", tmp_path / "all.pt")
    converted = torch.load(tmp_path / "all.pt", weights_only=False)["own"]
    assert_same({name: converted[name] for name in for_tools(3)}, for_tools(3))


def test_torchs_tools_read_the_values_of_the_step_although_training_changes_them(tmp_path, faulty):
    state = {"history": [{"seen": [1]}], "array": np.ones(9000)}

    def change(call, path):
        if call == "open" and path.endswith(".distcp"):
            state["history"][0]["seen"].append(2)
            state["array"] += 1

    faulty.before = change
    train(faulty.url(tmp_path), state, 2, every_steps=1, after_step=wait_for_saves)
    read = {"own": {"history": [{"seen": []}], "array": None}}
    dcp.load(read, checkpoint_id=tmp_path / "step-1")
    assert_same(read["own"], {"history": [{"seen": [1]}], "array": np.ones(9000)})


# ---- limits


def too_many_values():
    return [MIB] * (DESCRIPTION_BYTES_MAX // len(MIB))


@pytest.mark.soak(release=True)
def test_more_plain_values_than_64_mib_reach_all_groups_from_a_checkpoint(tmp_path):
    """Release 0.3.0 wrote such checkpoints, and could not read them."""
    train(tmp_path, {"replay": [MIB] * 65}, 1)

    def script(manager, _):
        own = {}
        manager.register_state_dict_fn("own", own.update, lambda: own)
        es.Checkpointer(manager, tmp_path)
        manager.start_step()
        return own == {"replay": [MIB] * 65}

    assert run_groups(2, script, min_replicas=2) == [True, True]


@pytest.mark.parametrize(
    ("make", "said"),
    [
        pytest.param(
            too_many_values,
            r"1,025 MiB .* limit is 1,024 MiB. The largest part is 'own'.* tensor",
            marks=pytest.mark.soak,
        ),
        (lambda: torch.ones(1).expand(1 << 41), "8,192 GiB of tensors.* limit is 4,096 GiB"),
        (lambda: torch.empty(0, 1 << 62), "own.value .* overflows"),
        (lambda: torch.empty_strided((3, 0), (1 << 61, 1)), "own.value .* overflow"),
    ],
    ids=["plain values", "tensors", "shape", "strides"],
)
def test_what_a_joiner_would_refuse_is_refused_by_the_first_check_and_by_the_donor(
    tmp_path, make, said
):
    state, steps = {"value": make()}, []
    with pytest.raises(es.ConfigError, match=said):
        train(tmp_path, state, 9, after_step=steps.append)
    assert (steps, saved(tmp_path)) == ([1, 2], [])
    with pytest.raises(es.ConfigError, match=said):
        Snapshot.lend({"own": state})


def test_a_donor_refuses_more_chunks_than_a_joiner_accepts():
    with pytest.raises(es.ConfigError, match="chunk_bytes=1024 is too small"):
        Snapshot.lend({"never touched": torch.empty(5 << 30, dtype=torch.uint8)}, 1024)


@pytest.mark.soak
def test_a_state_that_outgrows_the_limit_is_still_saved_and_read_and_the_log_says_so(
    tmp_path, caplog
):
    state = {}

    def grow(step):
        if step == 3:
            state["replay"] = too_many_values()

    train(tmp_path, state, 3, after_step=grow, every_steps=2, keep=1)
    assert "no group can copy this state" in caplog.text
    assert saved(tmp_path) == [3]
    assert train(tmp_path, {}, 3) == state

"""Each value that replica groups can send also comes back from an in-memory checkpoint."""

import pytest
from hypothesis import given, settings

from everstep.state.manifest import DTYPES
from tests.memory.states import load, saved
from tests.replica_groups.recovery.trees import assert_same, carried, raw_tensor, trees

pytestmark = pytest.mark.filterwarnings("ignore:ComplexHalf support is experimental")


def assert_comes_back(state):
    # A donor makes plain dicts and tensors of defaultdicts and parameters. Both modes keep the rest.
    sent = carried(state)
    restored = {}
    for _ in range(2):
        load(saved({"state": sent}), {"state": restored})
        assert_same(restored, sent)


@given(trees())
@settings(max_examples=50)
def test_any_state_is_read_back_equal(state):
    assert_comes_back(state)


def test_every_dtype_is_read_back_contiguous_strided_and_transposed():
    bases = {name: raw_tensor(dtype, (6, 8)) for name, dtype in DTYPES.items()}
    assert_comes_back(
        {name: [it, it.T, it[:, ::3], it[:0], it[0, 0]] for name, it in bases.items()}
    )

"""The kit's own promises: a crash is followed by a new start, and no error is swallowed."""

import pytest
import torch

from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap

PLACES = pytest.mark.parametrize("on", [None, Processes()], ids=["threads", "processes"])


def crashes_once(manager, group, marker):
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    for step in manager.steps(4):
        if (group, step) == (1, 2) and not marker.exists():
            marker.touch()
            raise Crash
        make_step(model, optimizer, torch.randn(8, 4))
    return model.state_dict()


@PLACES
def test_a_group_that_crashes_rejoins_with_the_weights_of_the_other(tmp_path, on):
    states = run_groups(2, crashes_once, tmp_path / "crashed", on=on, min_replicas=2)
    assert (tmp_path / "crashed").exists()
    assert len(states) == 2
    assert_same_weights(states)


def test_the_weights_of_one_group_alone_prove_nothing():
    with pytest.raises(AssertionError, match="nothing to compare"):
        assert_same_weights([torch.ones(1)])


def fails(manager, group):
    raise AssertionError("the script's own claim")


@PLACES
def test_what_a_script_raises_fails_the_test(on):
    with pytest.raises(AssertionError, match="the script's own claim"):
        run_groups(1, fails, on=on)

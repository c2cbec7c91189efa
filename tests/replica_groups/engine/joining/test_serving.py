"""A healthy group never dies because it serves its state, and hears early what cannot travel."""

import collections

import numpy as np
import pytest
import torch
from torch.func import functional_call, grad, vmap

import everstep as es
from everstep.errors import StateMismatch
from tests.replica_groups.loops.rejoins import wait_for_joiner
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap

X = torch.ones(2, 4)


def register(manager, name):
    values = {}
    manager.register_state_dict_fn(name, values.update, lambda: values)
    return values


def test_keys_that_are_tuples_and_arrays_that_grow_reach_a_group_that_rejoins():
    lives = [0, 0]

    def script(manager, group):
        lives[group] += 1
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        values = register(manager, "values")
        values.update(array=np.zeros(0), rows=torch.zeros(1, 2), last=collections.deque(maxlen=2))
        for step in manager.steps(6):
            if (group, step, lives[group]) == (1, 3, 1):
                raise Crash
            if make_step(model, optimizer, X):
                values["factor", step] = torch.tensor(step)
                values["array"] = np.append(values["array"], np.full(300, step))
                values["rows"] = torch.cat([values["rows"], torch.full((1, 2), step)])
                values["last"].append(step)
        return values

    for values in run_groups(2, script, min_replicas=2):
        assert [int(values["factor", step]) for step in range(6)] == [0, 1, 2, 3, 4, 5]
        assert values["array"][::300].tolist() == [0, 1, 2, 3, 4, 5]
        assert values["rows"][1:, 0].tolist() == [0, 1, 2, 3, 4, 5]
        assert values["last"] == collections.deque([4, 5])
    assert lives == [1, 2]


def unknown_type():
    return {"noise": torch.Generator()}


def raises():
    return {"ratio": 1 / 0}


@pytest.mark.parametrize(
    ("state", "said"),
    [
        (unknown_type, "own.noise is a Generator; only dict"),
        pytest.param(raises, "ZeroDivisionError", marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_group_that_cannot_serve_trains_on_and_the_joiner_is_told_why(state, said, caplog):
    lives = [0, 0]
    refusals = []

    def script(manager, group):
        lives[group] += 1
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        has_gone_bad = False
        manager.register_state_dict_fn("own", len, lambda: state() if has_gone_bad else {})
        if lives[group] == 2:
            try:
                while True:
                    make_step(model, optimizer, X)
            except StateMismatch as error:
                refusals.append(str(error))
                return None
        results = []
        for step in manager.steps(1_000_000):
            has_gone_bad = step >= 3
            if (group, step) == (1, 4):
                raise Crash
            if step == 5:
                wait_for_joiner(manager, unless=lambda: refusals)
            results.append(make_step(model, optimizer, X))
            if refusals:
                return results
        return None

    results, _ = run_groups(2, script, join="wait")
    assert all(results)
    assert said in refusals[0]
    assert "no group can join this one, which keeps training" in caplog.text


def train_with_a_module_as_key(manager, _, steps, folder=None):
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    factors = register(manager, "factors")
    if folder is not None:
        es.Checkpointer(manager, folder)
    for step in manager.steps(5):
        make_step(model, optimizer, X)
        factors[net] = torch.ones(4)
        steps.append(step + 1)


def test_after_the_second_step_the_log_names_the_key_and_the_remedy(caplog):
    steps = []
    run_groups(1, train_with_a_module_as_key, steps)
    assert steps == [1, 2, 3, 4, 5]
    (record,) = [
        it for it in caplog.records if "no group will be able to rejoin" in it.getMessage()
    ]
    assert "factors has the key Linear(in_features=4" in record.getMessage()
    assert "use its name" in record.getMessage()


def test_with_a_checkpointer_it_is_an_error_after_the_second_step(tmp_path):
    steps = []
    with pytest.raises(es.ConfigError, match="factors has the key Linear"), es.Manager() as manager:
        train_with_a_module_as_key(manager, 0, steps, tmp_path)
    assert steps == [1, 2]


def test_a_script_whose_state_never_travels_hears_nothing(caplog):
    with es.Manager() as manager:
        train_with_a_module_as_key(manager, 0, [])
    assert not caplog.records


def test_the_state_is_checked_again_before_each_checkpoint(tmp_path):
    def train(manager):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        own = register(manager, "own")
        es.Checkpointer(manager, tmp_path, every_steps=4)
        for step in manager.steps(9):
            make_step(model, optimizer, X)
            if step == 2:
                own["freed"] = torch.ones(5)
                own["freed"].untyped_storage().resize_(0)

    said = r"own\.freed has had its storage freed"
    with pytest.raises(es.ConfigError, match=said), es.Manager() as manager:
        train(manager)
    assert manager.current_step() == 4


def test_a_step_that_begins_within_vmap_serves_and_takes_over_the_real_weights():
    lives = [0, 0]

    def script(manager, group):
        lives[group] += 1
        net = torch.nn.Linear(4, 1)
        _, optimizer = wrap(manager, net)

        def loss(weights, x):
            return functional_call(net, weights, (x,)).square().sum()

        # Nothing but the forward pass begins a step here.
        step = 0
        while step < 7:
            weights = {name: parameter.detach() for name, parameter in net.named_parameters()}
            each = vmap(grad(loss), in_dims=(None, 0))(weights, X)
            for name, parameter in net.named_parameters():
                parameter.grad = each[name].mean(0)
                own = parameter.grad.clone()
                manager.allreduce(parameter.grad).wait()
                # The batches are equal, so a gradient at other weights would show.
                assert torch.equal(parameter.grad, own)
            step = optimizer.step().step
            if (group, step, lives[group]) == (1, 3, 1):
                raise Crash
        return net.state_dict()

    assert_same_weights(run_groups(2, script, min_replicas=2))
    assert lives == [1, 2]

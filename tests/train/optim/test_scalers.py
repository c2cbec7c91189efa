"""A group that returns with a stale GradScaler gets other weights, so the script is warned early."""

import pytest
import torch

from tests.kit.groups import run_groups
from tests.kit.loop import wrap
from tests.kit.returns import said

SETUPS = {
    "nothing": lambda manager, scaler: None,
    "only an EMA": lambda manager, scaler: manager.register("ema", torch.nn.Identity()),
    "the scaler": lambda manager, scaler: manager.register("scaler", scaler),
    "a function": lambda manager, scaler: manager.register_state_dict_fn(
        "scaler", scaler.load_state_dict, lambda: scaler.state_dict()
    ),
}


def script(manager, group, registered, is_enabled):
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    scaler = torch.amp.GradScaler("cpu", enabled=is_enabled)
    SETUPS[registered](manager, scaler)
    for _ in manager.steps(3):
        optimizer.zero_grad()
        scaler.scale(model(torch.randn(2, 4)).mean()).backward()
        scaler.step(optimizer)
        scaler.update()


@pytest.mark.parametrize(
    ("groups", "registered", "is_enabled", "warnings"),
    [
        (2, "nothing", True, 1),
        (2, "only an EMA", True, 1),
        (2, "the scaler", True, 0),
        (2, "a function", True, 0),
        (2, "nothing", False, 0),
        (1, "nothing", True, 0),
    ],
)
def test_a_scaler_that_is_not_registered_is_named_once(
    groups, registered, is_enabled, warnings, caplog
):
    run_groups(groups, script, registered, is_enabled)
    assert len(said(caplog, 'manager.register("scaler", scaler)')) == warnings

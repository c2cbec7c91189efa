"""Random sequences of jobs, failures and commands in one directory (model/)."""

import hypothesis
import pytest
from hypothesis.stateful import run_state_machine_as_test

from tests.memory.model.machine import DirectoryMachine


def run(seed, sequences, *, shrinks=True):
    """Run up to this many sequences, and return the number of their actions."""

    @hypothesis.seed(seed)
    class Machine(DirectoryMachine):
        actions = 0

    phases = [hypothesis.Phase.generate, *([hypothesis.Phase.shrink] if shrinks else [])]
    settings = hypothesis.settings(
        max_examples=sequences,
        stateful_step_count=40,
        phases=phases,
        database=None,
        report_multiple_bugs=False,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    run_state_machine_as_test(Machine, settings=settings)
    return Machine.actions


def test_starts_resume_the_right_training_and_commands_do_what_they_say():
    assert run(seed=0, sequences=15, shrinks=False) > 100


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 11))
def test_the_same_holds_for_ten_thousand_actions(seed):
    actions = 0
    while actions < 10_000:
        actions += run(seed=1_000_000 * seed + actions, sequences=100)

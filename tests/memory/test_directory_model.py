"""Random sequences of jobs, failures and commands in one directory (model/)."""

import hypothesis
import pytest
from hypothesis.stateful import run_state_machine_as_test

from everstep.core.memory.choice import Bounds
from everstep.storage.directory import Directory
from tests.memory.model.job import ROOT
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


def test_a_late_save_of_a_kept_step_is_written_although_a_rank_dies_before_its_commit():
    machine = DirectoryMachine()
    machine.write_script(script="one stage", origin=None)
    machine.train(steps=3, is_written=False, ranks=2)
    job = machine.job
    # Step 4 is to be kept, but the script makes two steps in one iteration of its loop.
    job.make_step("")
    job.make_step("")
    checkpoint = job.save("", is_committed=False)
    job.end_attempt()

    assert job.begin("", Bounds(stop=14)).checkpoint == checkpoint
    machine.clock.run_threads()
    stored = Directory(ROOT, clock=machine.clock).listing().resumable
    assert [it.id.step for it in stored if it.record.is_kept] == [5, 2]
    machine.teardown()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(1, 11))
def test_the_same_holds_for_ten_thousand_actions(seed):
    actions = 0
    while actions < 10_000:
        actions += run(seed=1_000_000 * seed + actions, sequences=100)

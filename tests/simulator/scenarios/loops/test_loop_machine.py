"""At every place of every generated script, a resume and an entry continue the job exactly."""

import pytest

from everstep.core.loop.machine import LoopMachine
from everstep.core.loop.phases import TRANSITIONS, Action, Event, Phase
from tests.replica_groups.generated_scripts.habits import Habits
from tests.simulator.loops.virtual_script import VirtualScript
from tests.simulator.scenarios.loops.broken_machines import AdmitsAtAnyStep

SEEDS = 42


def wrong_resumes(habits, machine=LoopMachine):
    whole = VirtualScript(habits, machine)
    whole.run()
    for stop in range(len(whole.collectives)):
        stopped = VirtualScript(habits, machine, stops_at=stop)
        assert not stopped.run()
        # The second allocation is as short as can be.
        again = VirtualScript(habits, machine, stops_at=1)
        again.run(stopped.state(), is_from_checkpoint=True)
        resumed = VirtualScript(habits, machine)
        resumed.run(again.state(), is_from_checkpoint=True)
        if (resumed.effects, resumed.steps) != (whole.effects, whole.steps):
            yield habits, stop


def wrong_entries(habits, machine=LoopMachine):
    whole = VirtualScript(habits, machine)
    whole.run()
    for ready in range(len(whole.collectives) * 2 // 3):
        donor = VirtualScript(habits, machine, joiner_at=ready)
        donor.run()
        state, made = donor.served
        joiner = VirtualScript(habits, machine)
        joiner.run(state)
        if (joiner.collectives, joiner.effects) != (donor.collectives[made:], whole.effects):
            yield habits, ready


def findings(find, machine, seeds):
    return (it for seed in seeds for it in find(Habits.of(seed), machine))


@pytest.mark.parametrize("find", [wrong_resumes, wrong_entries])
@pytest.mark.parametrize(
    "seeds", [range(SEEDS), pytest.param(range(SEEDS, 40 * SEEDS), marks=pytest.mark.soak)]
)
def test_each_line_has_its_effect_once_and_all_make_the_same_collectives(find, seeds):
    assert next(findings(find, LoopMachine, seeds), None) is None


class HasBoundariesAmidAccumulation(LoopMachine):
    def iteration_starts(self, start):
        self._has_stepped = True
        self.since_vote.has_gradients = False
        return super().iteration_starts(start)


class KeepsWhatAReplayDoes(LoopMachine):
    def take_actions(self):
        return [it for it in super().take_actions() if it is not Action.RESTORE]


class ResumesAfterTheEpochsEnd(LoopMachine):
    """The lines between two epochs count as done once the batches are, as in release 0.5."""

    def batches_end(self):
        super().batches_end()
        self._leave_boundaries()


@pytest.mark.parametrize(
    ("find", "machine"),
    [
        (wrong_entries, AdmitsAtAnyStep),
        (wrong_resumes, HasBoundariesAmidAccumulation),
        (wrong_entries, KeepsWhatAReplayDoes),
        (wrong_resumes, KeepsWhatAReplayDoes),
        (wrong_resumes, ResumesAfterTheEpochsEnd),
    ],
)
def test_a_dropped_rule_is_caught(find, machine):
    assert next(findings(find, machine, range(SEEDS)), None) is not None


def test_each_phase_is_reached_and_left_and_each_copy_is_dropped():
    transitions = [it for by_event in TRANSITIONS.values() for it in by_event.values()]
    assert {it.to for it in transitions} == set(TRANSITIONS) == set(Phase)
    assert {event for by_event in TRANSITIONS.values() for event in by_event} == set(Event)
    with_copy = {it.to for it in transitions if Action.COPY in it.actions}
    for phase in with_copy:
        for transition in TRANSITIONS[phase].values():
            assert (transition.to in with_copy) != (Action.DROP_COPY in transition.actions)

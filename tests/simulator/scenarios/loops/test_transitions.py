"""Each transition of the loop's machine, reached by the calls that the engine makes."""

import pytest

from everstep.core.loop.kinds import DRAWS, SAMPLER_EPOCHS, Start
from everstep.core.loop.machine import EVICTED_STEPS_MAX, LoopMachine
from everstep.core.loop.phases import TRANSITIONS, Action, Phase
from everstep.core.loop.position import Offset, Position
from everstep.core.loop.step_kinds import FIRST_OPTIMIZER

# A loaded state is always from this epoch.
EPOCH = 3


class RecordingMachine(LoopMachine):
    def __init__(self):
        super().__init__()
        self.fired = set()

    def _fire(self, event):
        self.fired.add((self.phase, event))
        super()._fire(event)


def loads(**fields):
    def load(machine):
        position = Position(DRAWS.family, EPOCH, sampler="sampler", **fields)
        machine.state_loaded(position, is_within_step=False)

    return load


def starts(epoch):
    return lambda machine: machine.iteration_starts(Start(SAMPLER_EPOCHS, epoch, sampler="sampler"))


def ends(machine):
    machine.loop_ends(SAMPLER_EPOCHS)


def begins_step(machine):
    machine.step_begins(is_within_backward=False)


def steps(machine):
    machine.vote_begins(FIRST_OPTIMIZER)
    machine.on_step_decided(FIRST_OPTIMIZER, is_committed=False, is_entry_vote_due=False)


defers = LoopMachine.defer
is_evicted = LoopMachine.note_evicted
recovers = loads()
resumes = loads(is_live=False)


def resumes_after_a_step(machine):
    loads(is_live=False, offset=Offset(steps=1))(machine)


def resumes_after_a_reduction(machine):
    loads(is_live=False, offset=Offset(reductions=1))(machine)


earlier, same, later = map(starts, (EPOCH - 1, EPOCH, EPOCH + 1))

# What the script's lines have done to the registered objects is undone only if it arrives.
UNDONE = [Action.COPY, Action.RESTORE, Action.DROP_COPY]
KEPT = [Action.COPY, Action.DROP_COPY]
REPLAY = [Action.COPY]
REPLAY_AFTER_SEEKING = [Action.COPY, Action.RESTORE]

SCENARIOS = {
    "passes a boundary": ([same, LoopMachine.boundary_passed], Phase.RUNNING, []),
    "recovers at a boundary": ([same, recovers], Phase.LOADED, []),
    "the expected boundary comes": ([defers, same], Phase.AT_BOUNDARY, []),
    "a step comes instead": ([defers, begins_step], Phase.RUNNING, []),
    "evicted while deferring": ([defers, is_evicted], Phase.EVICTED, []),
    "stays out within an iteration": ([is_evicted, steps, begins_step], Phase.EVICTED, []),
    "rejoins at a boundary": ([is_evicted, same], Phase.AT_BOUNDARY, []),
    "rejoins without one": ([is_evicted, *[steps] * (EVICTED_STEPS_MAX + 1)], Phase.RUNNING, []),
    "loads at the position": ([recovers, same], Phase.RUNNING, []),
    "loads beyond it": ([resumes, later], Phase.RUNNING, []),
    "evicted after loading": ([recovers, is_evicted], Phase.EVICTED, []),
    "reaches the checkpoint": ([resumes, earlier, same], Phase.RUNNING, UNDONE),
    "misses the checkpoint": ([resumes, earlier, later], Phase.RUNNING, KEPT),
    "evicted while seeking": ([resumes, earlier, is_evicted], Phase.EVICTED, KEPT),
    "seeks, then replays": (
        [resumes_after_a_step, earlier, same],
        Phase.REPLAYING,
        REPLAY_AFTER_SEEKING,
    ),
    "reaches the others": ([recovers, earlier, same], Phase.RUNNING, UNDONE),
    "misses the others": ([recovers, earlier, later], Phase.RUNNING, KEPT),
    "completes a replay": (
        [resumes_after_a_step, same, steps, begins_step],
        Phase.RUNNING,
        [*REPLAY, Action.RESTORE, Action.DROP_COPY],
    ),
    "replays without the step": (
        [resumes_after_a_step, same, ends],
        Phase.RUNNING,
        [*REPLAY, Action.DROP_COPY],
    ),
    "replays without the reduction": (
        [resumes_after_a_reduction, same, steps],
        Phase.RUNNING,
        [*REPLAY, Action.RESTORE, Action.DROP_COPY, Action.WARN],
    ),
    "evicted while replaying": (
        [resumes_after_a_step, same, is_evicted],
        Phase.EVICTED,
        [*REPLAY, Action.DROP_COPY],
    ),
}


def machine_after(calls):
    machine = RecordingMachine()
    machine.loop_opens(SAMPLER_EPOCHS)
    for call in calls:
        call(machine)
    return machine


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_scenario_ends_in_its_phase_with_its_actions(name):
    calls, phase, actions = SCENARIOS[name]
    machine = machine_after(calls)
    assert (machine.phase, machine.take_actions()) == (phase, actions)
    if phase in (Phase.RUNNING, Phase.AT_BOUNDARY):
        # The script's next steps must move the position that a checkpoint would store.
        assert machine.offset is machine.position.offset
        assert machine.position.is_live


def test_the_scenarios_reach_every_transition():
    fired = {pair for calls, *_ in SCENARIOS.values() for pair in machine_after(calls).fired}
    assert {(phase, event) for phase in TRANSITIONS for event in TRANSITIONS[phase]} <= fired

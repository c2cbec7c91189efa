"""Gives a rank of the virtual world the loop's machine, which says what its votes admit."""

from everstep.core.loop.kinds import STEPS, Start
from everstep.core.loop.phases import Phase
from everstep.core.loop.step_kinds import FIRST_OPTIMIZER, ONLY_REDUCTIONS


class EpochLoop:
    """An iteration has several steps, and is followed by an entry vote."""

    def __init__(self, script):
        self._script = script
        self._machine = script.loop_type()
        self._machine.loop_opens(STEPS)

    @property
    def _step_kind(self):
        return ONLY_REDUCTIONS if self._machine.phase is Phase.AT_BOUNDARY else FIRST_OPTIMIZER

    def vote_terms(self):
        self._machine.before_reduction()
        self._machine.vote_begins(self._step_kind)
        return self._machine.vote_terms(has_checkpoints=self._script.stops_at_top)

    def finish_step(self, step, *, is_boundary):
        self._machine.on_step_decided(self._step_kind, is_committed=True, is_entry_vote_due=False)
        if self._machine.phase is Phase.AT_BOUNDARY:
            self._machine.boundary_passed()
        if is_boundary:
            self._machine.iteration_starts(Start(STEPS, step))

"""One process of a script like those in tests/replica_groups/generated_scripts. Its whole state is a few counts."""

import collections
import copy
from typing import NamedTuple

from everstep.core.loop import kinds
from everstep.core.loop.kinds import Start
from everstep.core.loop.machine import LoopMachine
from everstep.core.loop.phases import Action, Phase
from everstep.core.loop.position import position_in
from everstep.core.loop.step_kinds import ONLY_REDUCTIONS

EPOCHS = 3
BATCHES = 6


class State(NamedTuple):
    """What a joiner fetches, and a checkpoint holds."""

    position: dict
    # How often each of the script's lines has had its effect.
    effects: collections.Counter
    steps: int
    # The sampler has committed this many batches.
    cursor: int


class Stopped(Exception):
    pass


class VirtualScript:
    """It stops before collective `stops_at`, and a joiner waits from collective `joiner_at` on."""

    def __init__(self, habits, machine_type=LoopMachine, *, stops_at=None, joiner_at=None):
        self._habits = habits
        self._loop = machine_type()
        self._stops_at = stops_at
        self._joiner_at = joiner_at
        self.effects = collections.Counter()
        self._copy = None
        self.steps = 0
        self._cursor = 0
        self._drawn = 0
        self._accumulated = 0
        # What this process has made together with the others, each named by its line and iteration.
        self.collectives = []
        # The state that a joiner has got, and how many collectives had been made by then.
        self.served = None
        self._has_let_in = False

    def state(self):
        position = copy.deepcopy(self._loop.position.state())
        return State(position, self.effects.copy(), self.steps, self._cursor)

    def run(self, state=None, *, is_from_checkpoint=False):
        """Return False if the script was stopped."""
        loop = self._loop
        kind = {"steps": kinds.STEPS, "shards": kinds.DRAWS}.get(self._habits.loop)
        loop.loop_opens(kind or kinds.SAMPLER_EPOCHS)
        if state is not None:
            position = position_in({"place": state.position}, is_from_checkpoint=is_from_checkpoint)
            loop.state_loaded(position, is_within_step=False)
            self.effects, self.steps, self._cursor = state.effects.copy(), state.steps, state.cursor
        try:
            if kind is None:
                self._over_sampler()
            else:
                self._over_steps(kind)
        except Stopped:
            loop.script_ends(is_interrupted=True)
            self._perform()
            return False
        self._serve_if_let_in()
        return True

    # ---- the iterators

    def _over_steps(self, kind):
        number = self._loop.number_to_replay(kind)
        while (number := self.steps if number is None else number) < EPOCHS * BATCHES:
            self._start(Start(kind, number))
            for index in range(self._habits.accumulates):
                self._iterate(index)
            number = None
        self._end_reductions()
        self._loop.loop_ends(kind)
        self._perform()

    def _over_sampler(self):
        loop = self._loop
        replayed = loop.number_to_replay(kinds.SAMPLER_EPOCHS, "sampler")
        for epoch in range(self._cursor // BATCHES if replayed is None else replayed, EPOCHS):
            self._start(Start(kinds.SAMPLER_EPOCHS, epoch, sampler="sampler"))
            self._head()
            needs_loss = True
            while self._cursor // BATCHES <= epoch or (needs_loss and loop.discards_step):
                for index in range(self._habits.accumulates):
                    self._start(Start(kinds.DRAWS, epoch, 1, sampler="sampler"))
                    self._drawn = index + 1
                    self._iterate(index)
                needs_loss = False
            self._end_batches()
            self._tail(epoch)
        loop.loop_ends(kinds.SAMPLER_EPOCHS)
        self._perform()

    # ---- the script's own lines

    def _head(self):
        self.effects["head"] += 1

    def _iterate(self, index):
        habits = self._habits
        is_last = (index + 1) % habits.accumulates == 0
        self.effects["batch"] += 1
        for step_kind in "AB"[: habits.optimizers if is_last else 1]:
            self._accumulated += 1
            if habits.is_wrapped:
                self._begin_step()
                self._loop.forward_begins()
            if is_last or (habits.is_wrapped and not habits.has_no_sync):
                self._reduce(("gradients", step_kind, index), is_of_gradients=habits.is_wrapped)
            if is_last:
                self._vote(step_kind)
                self.effects[f"after {step_kind}"] += 1
        if is_last and habits.reduces_loss:
            self._reduce(("loss",))
            self.effects["log"] += 1
        if is_last and habits.validates == "within" and self.steps % 3 == 0:
            self._validate(None)

    def _tail(self, epoch):
        self.effects["before validation"] += 1
        if self._habits.validates == "between":
            self._validate(epoch)
        self.effects["tail"] += 1

    def _validate(self, where):
        for batch in range(2):
            self._reduce(("validation", where, batch))
            self.effects["validation"] += 1

    # ---- what the engine does

    def _perform(self):
        for action in self._loop.take_actions():
            if action is Action.COPY:
                self._copy = self.effects.copy()
            elif action is Action.RESTORE:
                self.effects = self._copy.copy()
            elif action is Action.WARN:
                self.effects["warning"] += 1

    def _start(self, start):
        loop = self._loop
        is_boundary = loop.iteration_starts(start)
        self._perform()
        if is_boundary and loop.is_entry_vote_due:
            self._vote(ONLY_REDUCTIONS, is_entry_vote=True)
        self._end_reductions()
        self._begin_step()
        if is_boundary:
            loop.boundary_passed()

    def _end_batches(self):
        self._loop.batches_end()
        self._perform()

    def _end_reductions(self):
        done = self._loop.since_vote
        if done.has_reduction and not done.has_gradients:
            self._vote(ONLY_REDUCTIONS)

    def _begin_step(self):
        self._loop.step_begins(is_within_backward=False)
        self._perform()
        self._serve_if_let_in()

    def _serve_if_let_in(self):
        if self._has_let_in and self.served is None:
            self.served = (self.state(), len(self.collectives))

    def _before_collective(self, name):
        loop = self._loop
        loop.may_restore()
        self._perform()
        loop.before_reduction()
        self._serve_if_let_in()
        if len(self.collectives) == self._stops_at:
            raise Stopped
        if loop.takes_part:
            self.collectives.append((self.steps, *name))

    def _reduce(self, name, *, is_of_gradients=False):
        self._before_collective(name)
        self._loop.reduction_begins(is_of_gradients=is_of_gradients)
        self._loop.reduction_ends()

    def _vote(self, step_kind, *, is_entry_vote=False):
        loop = self._loop
        self._before_collective(("vote", step_kind))
        if is_entry_vote:
            # An undisturbed run has no such vote, and nothing depends on it.
            self.collectives.pop()
        loop.vote_begins(step_kind)
        self._perform()
        commits = (
            step_kind != ONLY_REDUCTIONS and not loop.discards_step and loop.phase is Phase.RUNNING
        )
        has_joiner = self._joiner_at is not None and len(self.collectives) > self._joiner_at
        is_waiting = has_joiner and not self._has_let_in
        self._has_let_in |= is_waiting and not loop.vote_terms(has_checkpoints=True).holds_joiners
        if commits:
            self.steps += 1
            self._cursor += self._drawn
            self.effects["trained on"] += self._accumulated
        if step_kind != ONLY_REDUCTIONS:
            self._drawn = self._accumulated = 0
        loop.on_step_decided(
            step_kind, is_committed=commits, is_entry_vote_due=is_waiting and not self._has_let_in
        )

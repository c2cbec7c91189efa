"""Loads the heuristics of loop/guessed_loop/ in a worker, once its script turns out to need them.

A restarted group must join at the start of an iteration. That place has to be guessed if the script
uses none of Everstep's loops (`Guesser`), or may alternate between optimizers (`Rhythm`).
"""

from collections.abc import Callable
from typing import Any, Protocol

from everstep.core.loop.kinds import NO_LOOP
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import Listener, Order
from everstep.replica_groups.engine.loop.script_loop import Call, Line

# The guesses have these keys in the engine's part of the state. A resume uses only "turns", which
# is the order of the optimizers' steps.
_KEYS = ("turns", "entrances", "loop_top", "rhythm")


class Guess(Protocol):
    """A `Guesser` or a `Rhythm`."""

    def take_over(self, state: dict[str, Any]) -> None:
        """Load what earlier processes have learned of the script's loop."""


class Guesses(Listener):
    """Creates one Manager's guesses on demand, and keeps their loaded state until then."""

    order = Order.LOOP

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._saved: dict[str, Any] = {}
        self._script_calls: Callable[[Call, Line | None], None] | None = None
        self._guesses: list[Guess] = []
        self._has_rhythm = False

    def listen(self) -> None:
        self._engine.listeners.add(self)
        self._engine.loop.guess_with(self._guess)

    def _guess(self, call: Call, line: Line | None) -> None:
        if self._script_calls is None:
            from everstep.replica_groups.engine.loop.guessed_loop.guesser import Guesser

            guesser = Guesser(self._engine.loop, self._engine.participant, self._engine.registry)
            self._add(guesser)
            self._engine.listeners.add(guesser)
            self._script_calls = guesser.script_calls
        self._script_calls(call, line)

    def before_vote(self, step_kind: str) -> None:
        engine = self._engine
        if self._has_rhythm or len(engine.registry.wrapped_optimizers) < 2:
            return
        kind = engine.loop.machine.kind
        # A native loop or a trainer has several optimizers, as for a GAN.
        if kind is not NO_LOOP:
            from everstep.replica_groups.engine.loop.guessed_loop.rhythm import Rhythm

            self._has_rhythm = True
            rhythm = Rhythm(engine.loop.machine, engine.registry)
            self._add(rhythm)
            engine.listeners.add(rhythm)
            rhythm.before_vote(step_kind)

    def _add(self, guess: Guess) -> None:
        guess.take_over(self._saved)
        self._guesses.append(guess)

    def state_dict(self) -> dict[str, object]:
        # Guesses that exist by now come later among the listeners, so their entries override these.
        return self._saved

    def load_state_dict(self, state: dict[str, Any]) -> None:
        keys = _KEYS[:1] if self._engine.live_state.is_from_checkpoint else _KEYS
        self._saved = {key: state[key] for key in keys if key in state}
        for guess in self._guesses:
            guess.take_over(self._saved)

"""The one door to compat/guessed_loop/, which is imported only for a script that needs it."""

from typing import Any

from everstep.engine.loop.guessing import GuessedRhythm, GuessingGate
from everstep.engine.participant import Participant
from everstep.engine.state.live_state import LiveState

# The guesses have these keys in the engine's part of the state. A resume uses only the first.
_KEYS = ("turns", "entrances", "loop_top", "rhythm")


class Guesses:
    """Makes the guesses when they are first needed, and keeps their state until then."""

    def __init__(self, loop: Any, participant: Participant, live_state: LiveState) -> None:
        """`loop` is the ScriptLoop, which the guessed gate calls back."""
        self._loop = loop
        self._participant = participant
        self._live_state = live_state
        self._optimizers = live_state.registry.wrapped_optimizers
        self.gate: GuessingGate | None = None
        self.rhythm: GuessedRhythm | None = None
        self._saved: dict[str, Any] = {}

    def make_gate(self) -> GuessingGate:
        if self.gate is None:
            from everstep.compat.guessed_loop.guessed_gate import GuessedGate

            self.gate = GuessedGate(self._loop, self._participant)
            for name in self._optimizers:
                self.gate.add_optimizer(name)
            self.gate.load_state_dict(self._saved)
        return self.gate

    def follow_rhythm(self, turn: str) -> None:
        if self.rhythm is None:
            from everstep.compat.guessed_loop.rhythm import Rhythm

            self.rhythm = Rhythm(self._optimizers)
            self.rhythm.load_state_dict(self._saved)
        self.rhythm.step_made(turn)

    @property
    def _made(self) -> list[GuessingGate | GuessedRhythm]:
        return [guess for guess in (self.gate, self.rhythm) if guess is not None]

    def add_optimizer(self, name: str) -> None:
        for guess in self._made:
            guess.add_optimizer(name)

    def state_dict(self) -> dict[str, object]:
        state = dict(self._saved)
        for guess in self._made:
            state |= guess.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        keys = _KEYS[:1] if self._live_state.is_from_checkpoint else _KEYS
        self._saved = {key: state[key] for key in keys if key in state}
        for guess in self._made:
            guess.load_state_dict(self._saved)

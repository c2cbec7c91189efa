"""What the engine asks of compat/guessed_loop/, which explains these methods."""

import abc
from types import CodeType
from typing import Any, Protocol

from everstep.engine.loop.gate import Gate


class GuessingGate(Gate, abc.ABC):
    """Stands in for the gate in a script that has none of Everstep's loops."""

    awaits_iteration_start: bool

    @abc.abstractmethod
    def add_optimizer(self, name: str) -> None: ...

    @abc.abstractmethod
    def manager_starts(self) -> None: ...

    @abc.abstractmethod
    def at_start_step(self) -> None: ...

    @abc.abstractmethod
    def at_draw(self) -> None: ...

    @abc.abstractmethod
    def at_current_step(self) -> None: ...

    @abc.abstractmethod
    def at_zero_grad(self, place: tuple[CodeType, int]) -> None: ...

    @abc.abstractmethod
    def at_forward(self) -> None: ...

    @abc.abstractmethod
    def note_start(self) -> None: ...

    @abc.abstractmethod
    def give_up_iteration_start(self) -> bool: ...

    @abc.abstractmethod
    def step_begins(self) -> None: ...

    @abc.abstractmethod
    def declines_entry(self) -> bool: ...

    @abc.abstractmethod
    def state_dict(self) -> dict[str, object]: ...

    @abc.abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None: ...


class GuessedRhythm(Protocol):
    """Holds joiners off at some tops of a script with several optimizers."""

    def add_optimizer(self, name: str) -> None: ...

    def step_made(self, turn: str) -> None: ...

    def admits_joiners(self) -> bool: ...

    def state_dict(self) -> dict[str, object]: ...

    def load_state_dict(self, state: dict[str, Any]) -> None: ...

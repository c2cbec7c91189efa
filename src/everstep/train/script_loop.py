"""The objects that `manager.steps()`, `epochs()`, `enumerate()` and `is_main` return."""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

from everstep.engine.engine import Engine
from everstep.engine.loop.place import Tops
from everstep.engine.range_loop import RangeLoop, Unit
from everstep.engine.script_loop import ScriptLoop
from everstep.errors import ConfigError
from everstep.train.data.own_loader import OwnLoader

T = TypeVar("T")

# An iteration may end without a committed step: it accumulates gradients, or its step aborts. This
# many such iterations in a row mean a mistake in the script.
ITERATIONS_WITHOUT_STEP_MAX = 10_000

log = logging.getLogger("everstep")


class Steps:
    """The steps that the job has still to make, as `manager.steps(count)` returns them."""

    def __init__(self, count: int, loop: ScriptLoop) -> None:
        self._count = count
        self._loop = loop

    def __len__(self) -> int:
        return max(0, self._count - self._loop.current_step())

    def __iter__(self) -> Iterator[int]:
        with self._loop.within(Tops.STEPS):
            yield from self._steps()

    def _steps(self) -> Iterator[int]:
        # `begin_step_below` begins a step, unless the job has made `count` steps already. In both
        # cases it returns the job's step.
        step = self._loop.begin_step_below(self._count)
        if step >= self._count > 0:
            log.warning(
                "nothing is left of manager.steps(%d): the job is at step %d", self._count, step
            )
        repeats = 0
        while step < self._count:
            yield step
            previous_step, step = step, self._loop.begin_step_below(self._count)
            repeats = repeats + 1 if step == previous_step else 0
            if repeats == ITERATIONS_WITHOUT_STEP_MAX:
                raise ConfigError(
                    f"the loop over manager.steps() has run {repeats} times without a committed "
                    f"step, so it stays at step {step}: call optimizer.step() in every iteration. "
                    "To accumulate gradients, write an inner loop over the batches of one step"
                )


class Iterations:
    """A range of epochs or steps, which a group that returns enters where the job is."""

    def __init__(self, loop: RangeLoop, numbers: range, unit: Unit, name: str) -> None:
        self._name = name
        self._loop = loop
        self._numbers = numbers
        self._unit = unit

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[int]:
        return self._loop.iterate(self._numbers, self._unit, self._name)


class Batches(Generic[T]):
    """A loader's batches with their indices, from the job's current one on."""

    def __init__(self, engine: Engine, loader: Iterable[T], start: int) -> None:
        self._engine = engine
        self._loader = loader
        self._start = start
        self._thread = threading.current_thread()

    def __len__(self) -> int:
        return len(self._loader)  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[tuple[int, T]]:
        reader = OwnLoader(self._loader)
        for index, batch in self._engine.batches.iterate(reader, self._thread):
            yield self._start + index, batch


class IsMain:
    """`manager.is_main`: a truth value that is looked up whenever it is tested."""

    def __init__(self, is_main: Callable[[], bool]) -> None:
        self._is_main = is_main

    def __bool__(self) -> bool:
        return self._is_main()

    def __int__(self) -> int:
        return int(self._is_main())

    def __eq__(self, other: object) -> bool:
        return self._is_main() == other

    def __repr__(self) -> str:
        return repr(self._is_main())

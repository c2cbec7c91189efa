"""The objects that `manager.steps()` and `is_main` return.

The iterator reports each iteration to the engine, which may then save a checkpoint or admit a
joining group. In a restarted group, it begins at the job's current position.
"""

import logging
from collections.abc import Callable, Generator, Iterator

from everstep.core.loop.kinds import STEPS, Start
from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import EngineApi

# An iteration may end without a committed step: it accumulates gradients, or its step aborts. This
# many such iterations in a row mean a mistake in the script.
ITERATIONS_WITHOUT_STEP_MAX = 10_000

log = logging.getLogger("everstep")


class Steps:
    """The steps that the job has still to make, as `manager.steps(count)` returns them."""

    def __init__(self, count: int, engine: EngineApi, name: str) -> None:
        self._name = name or f"steps({count})"
        self._count = count
        self._engine = engine

    def __len__(self) -> int:
        return max(0, self._count - self._engine.current_step())

    def __iter__(self) -> Iterator[int]:
        with self._engine.within(STEPS):
            yield from self._engine.follow_loop(STEPS, self._name, self._steps())

    def _steps(self) -> Generator[int]:
        # `begin_work` begins a step. If necessary, it first joins the job and gets its state,
        # including the step count.
        if not self._engine.has_joined:
            self._engine.begin_work()
        step = self._start_iteration()
        if step >= self._count > 0:
            log.warning(
                "no steps remain in manager.steps(%d): the job is at step %d", self._count, step
            )
        repeats = 0
        while step < self._count:
            yield step
            previous_step, step = step, self._start_iteration()
            repeats = repeats + 1 if step == previous_step else 0
            if repeats == ITERATIONS_WITHOUT_STEP_MAX:
                raise ConfigError(
                    f"the loop over manager.steps() has run {repeats} times without a committed "
                    f"step, so it stays at step {step}: call optimizer.step() in every iteration. "
                    "To accumulate gradients, write an inner loop over the batches of one step"
                )
        self._engine.loop_runs_out(STEPS, is_job_beyond=step > self._count)

    def _start_iteration(self) -> int:
        """Return the number to yield, and begin its step unless the job has made all of them."""
        engine = self._engine
        # If the loaded state is from the middle of an iteration, that iteration runs again.
        replayed = engine.number_to_replay(STEPS)
        if replayed is not None and replayed < self._count:
            engine.iteration_starts(Start(STEPS, replayed))
            return replayed
        counts = engine.counts
        if counts.step < self._count:
            engine.iteration_starts(Start(STEPS, counts.step))
        else:
            # A reduction after the last step, as for a log, may have opened another step.
            engine.end_reductions()
            # Only a commit proves that the count is up to date. After one, the other groups are
            # not asked, since they may have left.
            if not counts.did_last_step_commit:
                engine.begin_work()
        return engine.counts.step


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

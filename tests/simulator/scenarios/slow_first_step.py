"""A simulated process that compiles after a restart, and a lighthouse with the real timeouts."""

import dataclasses
from collections.abc import Callable
from typing import Any

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.job_config import JobConfig
from tests.simulator.process import Process

COMPILE_S = 30.0


class Compiles(Process):
    """The first step of a process that was started again."""

    compile_s = COMPILE_S
    steps_meanwhile = 0  # of the others
    _has_compiled = False

    def wait_for(self, what: tuple[str, ...], delay: float, then: Callable[[], None]) -> None:
        is_late = int(self.name.partition("@")[2]) > self._world.groups
        if what != ("compute",) or not is_late or self._has_compiled:
            super().wait_for(what, delay, then)
            return
        self._has_compiled = True
        before = self._steps_of_all()

        def compiled() -> None:
            self.steps_meanwhile = self._steps_of_all() - before
            then()

        super().wait_for(what, self.compile_s, compiled)

    def _steps_of_all(self) -> int:
        return max(step for _, step in self._world.checkers.committed)


class Lighthouse(LighthouseMachine):
    """With the usual patience; in the virtual world it is short."""

    def __init__(self, config: JobConfig, *args: Any, **more: Any) -> None:
        config = dataclasses.replace(
            config, min_replicas=1, stuck_floor_s=10.0, stuck_initial_s=300.0
        )
        super().__init__(config, *args, **more)

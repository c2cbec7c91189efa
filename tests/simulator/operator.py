"""The operator of the virtual world, who does what the job's status says when it waits."""

import random
from typing import TYPE_CHECKING, Any

from everstep.core.lighthouse.lighthouse import DrainGroup, KeepState, StartNewHistory
from everstep.core.types import Lineage

if TYPE_CHECKING:
    from tests.simulator.world import World

LOOKS_EVERY_S = 15.0


class Operator:
    """Looks at the job now and then, once no fault comes any more."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"operator {world.seed}")
        # The processes whose state the operator has discarded.
        self.discarded: dict[str, None] = {}
        self.kept: Lineage | None = None
        self.did: list[str] = []

    def look_later(self) -> None:
        self._world.after(LOOKS_EVERY_S, self._look)

    def start_new_history(self) -> None:
        self.did.append("new-history")
        self.discarded |= {process.name: None for process in self._world.living()}
        self._world.checkers.may_fork = True
        self._world.lighthouse.ask(StartNewHistory())

    def _look(self) -> None:
        self.look_later()
        machine = self._world.lighthouse.machine
        if machine is None:
            return
        status: Any = machine.status(self._world.now)
        strangers = {stranger["group"] for stranger in status["strangers"]}
        for missed in status["missed"]:
            process = self._world.processes.get(missed["group"])
            # If the group's process is a stranger, the missed member was an earlier process.
            if process is None or not process.is_alive or missed["group"] in strangers:
                self.did.append("drain")
                self._world.lighthouse.ask(DrainGroup(missed["group"]))
        if status["rivals"]:
            chosen = self._rng.choice(status["rivals"])
            others = [state for state in status["rivals"] if state is not chosen]
            self._keep(chosen["groups"][0], {name for state in others for name in state["groups"]})

    def _keep(self, group: str, rejected: set[str]) -> None:
        """Keep the state of `group`. The status names the `rejected` groups under other states."""
        lineage = self._world.processes[group].replica.lineage
        if lineage is None:
            return
        self.did.append("keep")
        self.kept = lineage
        checkers = self._world.checkers
        for name, process in self._world.processes.items():
            held = process.replica.lineage
            if not process.is_alive or held is None:
                continue
            # A rejected state may share all but the last step of the kept one.
            if name in rejected or not checkers.is_ancestor(checkers.parent_of(lineage), held):
                self.discarded[process.name] = None
        self._world.lighthouse.ask(KeepState(group))

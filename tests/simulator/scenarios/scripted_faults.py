"""A simulation whose faults come from the test rather than from a seed."""

from collections.abc import Callable

from everstep.core.messages import JournalRecord
from tests.simulator.budgets import Faults
from tests.simulator.outages import UNHURRIED
from tests.simulator.world import World


class Story(World):
    """A world without drawn faults. `plot` strikes it, and lets time pass in between."""

    def __init__(self, seed: int, plot: Callable[[Story], None], groups: int, **types) -> None:
        super().__init__(seed, groups=groups, steps=6, faults=Faults(), climate=UNHURRIED, **types)
        self._plot = plot

    def _run_schedule(self) -> None:
        self.lighthouse.start()
        for number in range(self.groups):
            self.start_process(f"g{number}")
        self.wait(3.0)
        self._plot(self)
        self._heal()

    def wait(self, seconds: float) -> None:
        self._run_until(lambda: False, self.now + seconds)

    def die_and_rejoin(self, group: str) -> None:
        self.processes[group].kill()
        self.after(0.5, lambda: self.restart(group))

    def blackout(self, journal: JournalRecord | str = "whole", **fates: str) -> None:
        node = self.lighthouse
        node.crash()
        if isinstance(journal, JournalRecord):
            node.disk, self.checkers.may_fork = journal, True
        elif journal == "behind":
            node.lose_last_record()
        elif journal != "whole":
            node.lose_journal(is_damaged=journal == "damaged")
        for group, fate in fates.items():
            if fate == "dies":
                self.die_and_rejoin(group)
            elif fate != "is spared":
                self.processes[group].cut_off(25.0 if fate == "is heard late" else 3.0)
        self.after(0.2, node.start)
        self.wait(0.3)

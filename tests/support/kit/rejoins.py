"""Runs a loop in groups of which one dies and rejoins, whatever the speed of the machine.

The job does not end at a fixed step. It continues until the group that rejoined has contributed to
some steps, and all know that from the results of their steps.
"""

import dataclasses
import logging
import pathlib
import tempfile

import torch

from tests.support.kit.groups import Crash, run_groups

DIES_AFTER = 6
STEPS_TOGETHER = 3


@dataclasses.dataclass
class Life:
    """What the script of one start of a group has seen."""

    # For each `step()`: the job's step, whether it committed, who contributed, and `ran_along`.
    steps: list[tuple[int, bool, int, bool]] = dataclasses.field(default_factory=list)
    seen: object = None

    @property
    def catch_up_steps(self):
        return [step for step, committed, _, ran_along in self.steps if committed and ran_along]

    def assert_lost_no_step(self):
        assert [step for step, *_ in self.steps] == list(range(1, len(self.steps) + 1))


class Run:
    """What a loop is written with. `while manager.current_step() < run.end` is its condition."""

    def __init__(self, manager, group, groups, victims, folder):
        self.manager = manager
        self.group = group
        self.life = Life()
        self._groups = groups
        self._folder = pathlib.Path(folder)
        self._death = self._folder / f"died {group}"
        self.has_rejoined = self._death.exists()
        self._dies = group in victims and not self.has_rejoined
        # This is registered, so a group that rejoins knows it too.
        self._plan = {"end": 1 << 40, "was_short": False}
        manager.register_state_dict_fn("plan", self._plan.update, lambda: self._plan)

    @property
    def end(self):
        return self._plan["end"]

    def batch(self, *shape):
        seed = 100 * len(self.life.steps) + self.group
        return torch.randn(shape, generator=torch.Generator().manual_seed(seed))

    def note(self, result):
        """Call this with what `step()` has returned."""
        self.life.steps.append((result.step, bool(result), result.participants, result.ran_along))
        if result and result.participants < self._groups:
            self._plan["was_short"] = True
        elif result and self._plan["was_short"]:
            self.end_at(result.step + STEPS_TOGETHER)
        self.die_if_due(result)
        return result

    def die_if_due(self, result):
        if self._dies and result.step >= DIES_AFTER:
            self.die()

    def mark(self, name):
        """Leave a mark that all groups see."""
        (self._folder / name).touch()

    def has_mark(self, name):
        return (self._folder / name).exists()

    def die(self):
        self._death.touch()
        raise Crash

    def end_at(self, step):
        self._plan["end"] = min(self.end, step)


def with_a_rejoin(loop, *arguments, groups=2, victims=(1,), on=None, **options):
    """Run `loop(run, *arguments)`, and return the last Life of each rank that has come to its end."""
    with tempfile.TemporaryDirectory() as folder:
        place = (groups, victims, folder)
        # A Life records what one process has seen, so a group that rejoins must not get another's.
        options = {"join": "run_along", "ignore": ["run"], **options}
        return run_groups(groups, _script, loop, arguments, place, on=on, **options)


def _script(manager, group, loop, arguments, place):
    run = Run(manager, group, *place)
    run.life.seen = loop(run, *arguments)
    return run.life


def said(caplog, words, level=logging.INFO):
    """Return the lines of the log that have these words."""
    lines = [record.getMessage() for record in caplog.records if record.levelno >= level]
    return [line for line in lines if words in line]

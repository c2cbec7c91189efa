"""Puts together the parts that look at one script."""

import dataclasses
from collections.abc import Iterable

import torch

from everstep.state.found.changes import Changes, Visit
from everstep.state.found.guards import Guards
from everstep.state.found.kinds import Kinds
from everstep.state.found.passed import Passed
from everstep.state.found.places import Members, Place
from everstep.state.found.rules import Names, Rules
from everstep.state.found.script import Script
from everstep.state.found.temporaries import Temporaries
from everstep.state.found.variables import Variables
from everstep.state.objects import Objects


@dataclasses.dataclass(frozen=True)
class Walk:
    """The places at one moment. It refers to the script's values, so it must not be kept."""

    visits: list[Visit]
    passed: Passed


class Search:
    """Create this within the first `next()` of the outermost loop."""

    def __init__(
        self,
        objects: Objects,
        script: Script,
        rules: Rules,
        ignore: Iterable[str],
        restore: Iterable[str],
    ) -> None:
        self.objects = objects
        self.ignored = Names(ignore)
        self.forced = Names(restore)
        self.script = script
        self.kinds = Kinds(self.script)
        self.rules = rules
        self.guards = Guards(self.script, self.kinds, self.rules)
        self.temporaries = Temporaries(self.script, self.rules)
        self.variables = Variables(self.script)
        # Without a passed optimizer, no save comes while any optimizer has unused gradients.
        has_optimizer = any(
            isinstance(it, torch.optim.Optimizer) for it in objects.by_name.values()
        )
        self.members = Members(self.script, self.kinds, saves_gradients=has_optimizer)
        self.changes = Changes(self.kinds, self.members, self.ignored)

    def walk(
        self,
        loaders: Iterable[object] = (),
        *,
        may_end: bool = False,
        is_start: bool = False,
        is_save: bool = False,
    ) -> Walk:
        """Visit the live places, except for those within the `loaders` that the loop restores."""
        passed = Passed(self.objects, self.kinds)
        roots = [Place.of(it) for it in self.variables.read(may_end=may_end) if it.is_live]
        if is_save:
            roots = [it for it in roots if not self.temporaries.has_variable(it.site)]
        return Walk(self.changes.walk(roots, passed, list(loaders), is_start=is_start), passed)

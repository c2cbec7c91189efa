"""Puts together the parts that look at one script."""

import dataclasses
from collections.abc import Iterable, Mapping

import torch

from everstep.state.found.changes import Changes, Visit, has_fingerprint
from everstep.state.found.guards import Guards
from everstep.state.found.kinds import Kind, Kinds
from everstep.state.found.passed import Passed
from everstep.state.found.places import Members, Place
from everstep.state.found.record import Path
from everstep.state.found.rules import Names, Rules
from everstep.state.found.script import Script, Site
from everstep.state.found.temporaries import Temporaries
from everstep.state.found.variables import Callbacks, Variables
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
        callbacks: Mapping[str, object] | None,
    ) -> None:
        """Under a trainer, only its `callbacks` and the passed modules are searched."""
        self.objects = objects
        self.ignored = Names(ignore)
        self.forced = Names(restore)
        self.script = script
        self.kinds = Kinds(
            script, None if callbacks is None else set(map(type, callbacks.values()))
        )
        self.rules = rules
        self.guards = Guards(self.script, self.rules)
        self.temporaries = Temporaries(self.script, self.rules)
        self.variables = Variables(script) if callbacks is None else Callbacks(script, callbacks)
        # Without a passed optimizer, no save comes while any optimizer has unused gradients.
        has_optimizer = any(
            isinstance(it, torch.optim.Optimizer) for it in objects.by_name.values()
        )
        self.members = Members(
            self.script,
            self.kinds,
            saves_gradients=has_optimizer,
            has_trainer=callbacks is not None,
        )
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
        is_first = not self.changes.marks
        if late := self.variables.read_late():
            self._assume_changes(self.changes.mark_late(list(map(Place.of, late)), passed))
        roots = [Place.of(it) for it in self.variables.read(may_end=may_end) if it.is_live]
        if is_save:
            files = self.script.files
            is_temporary = self.temporaries.has_variable
            roots = [it for it in roots if not (it.site.file in files and is_temporary(it.site))]
        visits = self.changes.walk(
            roots,
            passed,
            list(loaders),
            is_marked=lambda place: is_start and (is_first or not place.is_carried),
        )
        return Walk(visits, passed)

    def is_near(self, place: Place) -> bool:
        """Return False within a global of another module, if the loop does not seem to use that."""
        return not place.other_file or place.variable in self.script.used_names

    def is_foreign(self, place: Place) -> bool:
        """Return whether this lies within a global of a module that has none of the loops."""
        return bool(place.other_file) and place.other_file not in self.script.files

    def _assume_changes(self, visits: list[Visit]) -> None:
        """Count as changed what the loop may have written since it imported these places' modules."""
        script = self.script
        written: set[Path] = set()
        for visit in visits:
            place = visit.place
            if not self.is_near(place):
                continue
            # The loop's own file writes to a global as to an attribute of its module.
            sites = [place.site, Site(f".{place.site.key}")] if place.site.file else [place.site]
            is_item = place.path[:-1] in written
            if visit.kind is Kind.CONTAINER and (
                is_item or any(map(script.is_written_in_loop, sites))
            ):
                written.add(place.path)
            if not has_fingerprint(visit):
                continue
            has_state = visit.kind in (Kind.MODULE, Kind.OPTIMIZER) or place.is_view
            if not (has_state or self.kinds.is_data(place.value)):
                continue
            # Any call may change an array in place.
            items = self.kinds.items_of(place.value) or [place.value]
            has_arrays = self.kinds.of(next(iter(items))) is Kind.ARRAY
            is_written = (
                is_item or place.path in written or any(map(script.is_assigned_in_loop, sites))
            )
            # A private attribute that is filled right after the import is mostly a cache.
            is_public = not any(it.startswith("_") for it in place.path[1:])
            if has_state or has_arrays or (is_written and is_public):
                self.changes.changed.add(place.path)

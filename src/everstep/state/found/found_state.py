"""The script's variables, as the loop and the session of one training see them."""

import contextlib
import dataclasses
import gc
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from everstep.errors import ConfigError
from everstep.state.found import messages
from everstep.state.found.changes import Visit
from everstep.state.found.kinds import Kind, is_scheduler
from everstep.state.found.places import Place, short_name
from everstep.state.found.record import Entry, Form, Path, Record
from everstep.state.found.restoring import Load, Resolver, is_made_again
from everstep.state.found.rules import Rules
from everstep.state.found.saving import Selection, Selector
from everstep.state.found.script import Script, Site
from everstep.state.found.search import Search, Walk
from everstep.state.found.self_test import does_search_work
from everstep.state.found.unsaved import Loss, Unsaved
from everstep.state.found.variables import UNBOUND
from everstep.state.manifest import SCALARS
from everstep.state.objects import Objects
from everstep.state.packing import pack, unpack

# A list up to this length is copied at the start of each epoch, and the copy is saved with it.
REWOUND_ITEMS_MAX = 1000
# The methods that return a loop over the batches of an epoch have these names.
_INNER_LOOPS = ("steps", "enumerate", "batches")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Saved:
    """What one save has of the variables."""

    state: dict[str, object]
    record: Record
    # This is a line for the log if the save has variables that the earlier ones lacked, or "".
    news: str
    # Each says why a resume from this save would be refused.
    obstacles: list[str]
    # Each says why a resume might fail. That is worth ending only a training that has just begun.
    risks: list[str]
    # Each names something that has moved and is not restored. That refuses no resume.
    warnings: list[str]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Resume:
    """How a training resumes."""

    record: Record
    # The script has loaded a checkpoint of its own, or has called `restore()`.
    has_own_resume: bool = False
    was_restored: bool = False
    # A resize leaves out some entries on some ranks.
    is_wanted: Callable[[Entry], bool] = bool


@contextlib.contextmanager
def _without_collections() -> Iterator[None]:
    """A walk makes many short-lived objects. They would cause a full collection in each save."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class FoundState:
    """Create this within the first `next()` of the outermost loop, and use it on that thread."""

    def __init__(
        self,
        objects: Objects,
        script: Script,
        rules: Rules,
        ignore: Iterable[str] = (),
        restore: Iterable[str] = (),
        *,
        loaders: Callable[[], list[object]] = list,
        lists_objects: bool = True,
        callbacks: Mapping[str, object] | None = None,
    ) -> None:
        """Without `lists_objects`, this keeps none of the script's schedulers and optimizers alive."""
        self._lists_objects = lists_objects
        self.search = search = Search(objects, script, rules, ignore, restore, callbacks)
        # This returns the loaders whose positions the loop restores.
        self.loaders = loaders
        # The schedulers and optimizers that the script has not passed, by name, as of the latest
        # save, resume or start of a loop.
        self.schedulers: dict[str, Any] = {}
        self.optimizers: dict[str, Any] = {}
        # Likewise the modules with parameters, unless the loop has made them.
        self.modules: Mapping[str, Any] = {}
        self._starts: dict[str, int] = {}
        self._at_epoch_start: dict[Path, object] = {}
        self._has_epoch_marks = False
        self._has_inner_loop = False
        # The log has named these variables.
        self._announced: set[str] = set()
        self._unsaved = Unsaved(search)
        # The scalars at the latest save, and where the script assigns those that had just changed.
        self._scalars: dict[Path, object] = {}
        self._changed_scalars: dict[Path, Site] = {}
        # A message for each variable in which the loop will keep an iterator that it makes.
        self._lazy_iterators: list[str] = []
        # These describe a resume.
        self._resume = Resume(record=Record())
        self._load: Load | None = None
        self._restored: dict[Path, bool] = {}
        self._awaited: list[Entry] = []
        self.missing: list[str] = []
        self.lost_times: list[Path] = []
        self._changes = search.changes

    # ---- following the loop

    def begin(self) -> None:
        """Take the marks. Raise ConfigError for a wrong name, and if the search cannot work."""
        if not does_search_work():
            raise ConfigError(messages.UNKNOWN_PYTHON)
        search = self.search
        for argument, given in (("ignore", search.ignored), ("restore", search.forced)):
            messages.check_names(argument, given.names, search)
        walk = self._walk(may_end=True, is_start=True)
        walks = [walk]
        variables = search.variables
        if variables.has_generators and not variables.reads_generators_last:
            # An object has another name while the script's generator is not on the stack.
            variables.reads_generators_last = True
            walks.append(self._walk(may_end=True, is_start=True))
            variables.reads_generators_last = False
        for each in walks:
            self._changes.mark_loop(each.visits, each.passed)
            self._unsaved.mark(each, self.loaders(), is_inner_loop=False)
        self._note_scalars(walk)
        self._starts = {
            path[0]: mark.description if mark.fingerprint is None else mark.fingerprint
            for path, mark in self._changes.marks.items()
            if len(path) == 1
        }
        self._lazy_iterators = [
            messages.lazy_iterator(it.place, assignment)
            for it in walk.visits
            if it.place.value is None and it.place.is_needed and not it.place.other_file
            if search.script.is_assigned_in_loop(it.place.site)
            if (assignment := search.rules.lazy_iterator(it.place.site))
        ]

    def begin_epoch(self) -> None:
        """Call this before the script's code at the start of an epoch."""
        self.search.variables.begin_epoch()
        # The marks serve only an inner loop. Without one, each epoch may be a single step.
        may_have_inner_loop = not self.search.script.used_names.isdisjoint(_INNER_LOOPS)
        if self._has_epoch_marks and not (may_have_inner_loop or self._has_inner_loop):
            return
        self._has_epoch_marks = True
        visits = self._walk().visits
        self._changes.mark_epoch(visits)
        scalars = [it for it in visits if type(it.place.value) in SCALARS]
        self._at_epoch_start = {it.place.path: it.place.value for it in scalars}
        # That code may also take an item from a list, or shuffle it.
        lists = (it.place for it in visits if it.same_as is None and _is_short_list(it.place.value))
        self._at_epoch_start |= {it.path: list(it.value) for it in lists if it.is_carried}
        for visit in scalars:
            if visit.mark is not None and repr(visit.mark.value) != repr(visit.place.value):
                self._changes.changed.add(visit.place.path)

    def begin_inner_loop(self) -> None:
        self._has_inner_loop = True
        self.search.variables.begin_inner_loop()
        walk = self._walk(is_start=True)
        self._changes.mark_inner_loop(walk.visits, walk.passed)
        self._unsaved.mark(walk, self.loaders(), is_inner_loop=True)

    def _walk(
        self, *, may_end: bool = False, is_start: bool = False, is_save: bool = False
    ) -> Walk:
        walk = self.search.walk(self.loaders(), may_end=may_end, is_start=is_start, is_save=is_save)
        if not self._lists_objects:
            return walk
        is_first = not self._changes.marks
        objects = [it for it in walk.visits if it.same_as is None]
        self.optimizers = _by_name(it for it in objects if it.kind is Kind.OPTIMIZER)
        modules = (it for it in objects if it.kind is Kind.MODULE and (is_first or it.is_original))
        trainable = (it for it in modules if next(it.place.value.parameters(), None) is not None)
        self.modules = weakref.WeakValueDictionary(_by_name(trainable))
        outermost = (it for it in objects if it.kind is Kind.OPEN and not it.is_in_scheduler)
        self.schedulers = _by_name(it for it in outermost if is_scheduler(it.place.value))
        return walk

    def _note_scalars(self, walk: Walk) -> None:
        places = (it.place for it in walk.visits if type(it.place.value) in SCALARS)
        scalars = [(it.path, it.site, it.value) for it in places if not it.is_view]
        scalars += self._changes.ignored_scalars
        earlier = self._scalars
        self._scalars = {path: value for path, _, value in scalars}
        self._changed_scalars = {
            path: site for path, site, value in scalars if earlier.get(path, UNBOUND) != value
        }

    def switches(self) -> dict[str, bool]:
        """Name the flags and phases that have changed before the latest save, since the one before.

        The loop assigns them only literals. Each has whether the script has named it in `ignore`.
        """
        search = self.search
        return {
            short_name(path): search.ignored.has(path)
            for path, site in self._changed_scalars.items()
            if search.rules.gets_only_literals(site)
        }

    # ---- saving

    def select(self, *, is_final: bool) -> Selection:
        """Return the values that have changed. They share the script's memory."""
        return Selector(self.search, self._walk(may_end=is_final, is_save=True)).select()

    def record_of(self, selection: Selection) -> Record:
        seen = (
            (it, self._at_epoch_start[it.path])
            for it in selection.entries
            if it.path in self._at_epoch_start
        )
        at_epoch_start = {entry.name: value for entry, value in seen if _is_storable(value)}
        unchanged = [(it.place.path, it.place.value) for it in selection.unchanged]
        variables = {it.path[0] for it in selection.entries}
        scopes = {it.rpartition(":")[0].replace("/", ".") for it in variables}
        return Record(
            entries=selection.entries,
            times=[(it.place.path, it.place.value) for it in selection.times],
            starts={name: it for name, it in self._starts.items() if name in variables},
            modules=sorted(scopes & self.search.script.late_modules),
            at_epoch_start=pack(at_epoch_start) if at_epoch_start else b"",
            unchanged=pack(unchanged) if unchanged else b"",
        )

    @_without_collections()
    def save(self, *, is_final: bool) -> Saved:
        """Select the values for an in-memory checkpoint, and say what a resume would lack."""
        selection = self.select(is_final=is_final)
        names = {messages.variable_of(it.place.path) for it in selection.saved}
        new = names - self._announced
        news = messages.found(selection, new) if new else ""
        self._announced |= names
        self._note_scalars(selection.walk)
        moved = list(self._unsaved.find_moved(selection.walk, self.loaders(), selection.saved))
        repeating = [messages.moved(it) for it in moved if it.loss is Loss.SAME_DATA]
        others = [messages.moved(it) for it in moved if it.loss is not Loss.SAME_DATA]
        return Saved(
            state=selection.state,
            record=self.record_of(selection),
            news=news,
            obstacles=list(self._about_late(selection.lost)),
            risks=[*repeating, *self._about_late(selection.lost_resources), *self._lazy_iterators],
            warnings=[*repeating, *others, *self._about_late(selection.lost_elsewhere)],
        )

    def _about_late(self, visits: list[Visit]) -> Iterator[str]:
        for visit in visits:
            location = self.search.rules.location_of(visit.place.site)
            yield messages.late(visit.place.path, type(visit.place.value).__name__, location)

    # ---- resuming

    def expect(self, resume: Resume) -> None:
        """Take the checkpoint's record, before the first load."""
        self._resume = resume
        # The loop would import these modules only after the load.
        if resume.record.modules:
            self.search.script.import_modules(resume.record.modules)
            self._walk()

    def current(self, *, is_final: bool) -> dict[str, object]:
        """Begin a load. Return the state that it is to replace, and then pass the result to `load`."""
        is_wanted = self._resume.is_wanted
        # A loader that is read forward to its position advances its own counters on the way.
        reading = set() if is_final else self._reading_functions()

        rules = self.search.rules
        has_late = any(it.form is Form.LATE for it in self._resume.record.entries)

        def is_loaded(entry: Entry, place: Place) -> bool:
            if is_final:
                return is_wanted(entry)
            is_early = place.is_carried and not self._is_derived(entry)
            # A tracker's block at the start of the epoch then runs again, and makes its objects.
            is_early &= not (has_late and rules.tracked_blocks(place.site))
            return is_early and is_wanted(entry) and not rules.is_assigned_by(place.site, reading)

        self._load = Load(self.search, self._resume.record, is_final, is_loaded)
        return self._load.current()

    def load(self, state: Mapping[str, Any]) -> None:
        load, self._load = self._load, None
        assert load is not None
        load.finish(state)
        self._put_unchanged()
        self._put_times()
        self._restored = {
            entry.path: _is_number(state.get(entry.name)) for entry, _ in load.restored
        }
        self._changes.changed.update(place.path for _, place in load.restored if place.is_carried)
        if load.is_final:
            self._announced.update(messages.variables_of(self._restored))
            late = [it.path for it in load.record.entries if it.form is Form.LATE]
            missing = [
                it.path
                for it in load.missing
                if self._resume.is_wanted(it) and not self.search.ignored.has(it.path)
            ]
            self.missing = messages.variables_of(
                it for it in missing if not any(it[: len(each)] == each for each in late)
            )

    def rewind_to_epoch_start(self) -> None:
        """After the first load, put back the small values that the start of the epoch has seen."""
        record = self._resume.record
        seen = unpack(record.at_epoch_start) if record.at_epoch_start else {}
        resolver = Resolver(self.search)
        for entry in record.entries:
            is_rewound = entry.name in seen and entry.path in self._restored
            if is_rewound and (place := resolver.place_of(entry.path)) is not None:
                value = seen[entry.name]
                if type(place.value) is type(value) is list:
                    place.value[:] = value
                else:
                    place.put(value)
        self.begin_epoch()

    def _put_unchanged(self) -> None:
        """Undo what the script's own, later checkpoint has put into places that were unchanged."""
        resume = self._resume
        if resume.has_own_resume and resume.record.unchanged:
            resolver = Resolver(self.search)
            rules = self.search.rules
            for path, value in unpack(resume.record.unchanged):
                place = resolver.place_of(tuple(path))
                if place is None or repr(place.value) == repr(value):
                    continue
                is_of_job = rules.is_clock(place.site) or rules.is_set_by_signal(place.site)
                if not is_of_job or place.is_among(self.search.forced):
                    place.put(value)

    def _put_times(self) -> None:
        """Restore the sums of durations that the script has named in `restore` since the save."""
        resolver = Resolver(self.search)
        self.lost_times = []
        for path, value in self._resume.record.times:
            if (place := resolver.place_of(path)) is None:
                continue
            if place.is_among(self.search.forced):
                place.put(value)
            else:
                self.lost_times.append(path)

    def _is_derived(self, entry: Entry) -> bool:
        """Return whether the script has computed this variable from what `restore()` has loaded."""
        name = entry.path[0]
        is_other = self._starts.get(name) != self._resume.record.starts.get(name)
        return self._resume.was_restored and len(entry.path) == 1 and is_other

    def _reading_functions(self) -> set[str]:
        """Return the names of the script's functions that may run when a loader is read."""
        names: list[str] = []
        for loader in self.loaders():
            if isinstance(loader, types.GeneratorType):
                names += (loader.gi_code.co_name, *loader.gi_code.co_names)
            else:
                names += ("__iter__", "__next__")
        return self.search.script.names_used_by(names)

    def check_resume(self) -> str:
        """After the final load, say why the training must not continue, or return ""."""
        self._walk()
        self._awaited = [it for it in self._resume.record.entries if it.form is Form.LATE]
        return self.check_late_objects(may_wait=True)

    def check_late_objects(self, *, may_wait: bool = False) -> str:
        """Say which late object the script has not made again, or return "".

        With `may_wait`, the script gets its first step for those that this may make.
        """
        awaited, self._awaited = self._awaited, []
        if not awaited:
            return ""
        search = self.search
        resolver = Resolver(search)
        stateful = {it.path for it in self._resume.record.entries if it.form is Form.STATE}
        for entry in awaited:
            place = resolver.place_of(entry.path) if self._resume.is_wanted(entry) else None
            if place is None or is_made_again(search, entry, place):
                continue
            rules = search.rules
            # The state of an object that is made only once would be lost by then.
            is_lasting = entry.path in stateful or (
                entry.has_state and rules.is_made_on_demand(place.site)
            )
            if is_lasting or not (may_wait and rules.may_be_made_again(place.site)):
                return messages.late(
                    place.path, entry.class_name, search.rules.location_of(place.site)
                )
            self._awaited.append(entry)
        return ""

    @property
    def restored(self) -> str:
        """The line for the log about the latest load, or ""."""
        return messages.restored(self._restored)

    # ---- checking

    def restored_places(self) -> list[Place]:
        """Return the places that the latest load has restored."""
        resolver = Resolver(self.search)
        return [it for it in map(resolver.place_of, self._restored) if it is not None]

    def computed_once(self) -> list[str]:
        """Name the restored values that the loop computes only when they are missing."""
        places = [it for it in self.restored_places() if type(it.value) is not bool]
        lazy = (
            it for it in places if not it.is_view and self.search.rules.is_computed_once(it.site)
        )
        return [short_name(it.path) for it in lazy]

    def limits(self) -> list[str]:
        """Name the restored numbers that may decide when the script leaves its loop."""
        numbers = (path for path, is_number in self._restored.items() if is_number)
        return [short_name(it) for it in numbers if self.search.rules.may_end_loop(it)]


def _by_name(visits: Iterable[Visit]) -> dict[str, Any]:
    return {short_name(it.place.path): it.place.value for it in visits}


def _is_number(saved: Any) -> bool:
    """A list counts too, since its length may be the number."""
    return saved is not None and not isinstance(saved.content, str | bytes)


def _is_short_list(value: object) -> bool:
    return (
        type(value) is list
        and len(value) <= REWOUND_ITEMS_MAX
        and SCALARS.issuperset(map(type, value))
    )


def _is_storable(value: object) -> bool:
    """A string with a surrogate, as from a file name, cannot be encoded."""
    if isinstance(value, list):
        return all(map(_is_storable, value))
    return not isinstance(value, str) or value.encode(errors="replace").decode() == value

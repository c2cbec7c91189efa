"""Applies the settings of optimizers and schedulers that the user has edited since a checkpoint.

A load replaces the script's settings, and training changes some of them. So each checkpoint records
the settings as its script has built them. One is *edited* if this script has built another value.
The next checkpoint records that value, so an edit applies once.

An *override* is a value that the script sets after `restore()`, or in a trainer's start hook. The
script has derived it from the loaded value, so an override takes precedence over an edit.

A *length* is a scheduler's setting that counts its steps, such as `T_max`. A script often derives it
from its loader, so it may change without an edit.
"""

import dataclasses
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from everstep.errors import StateMismatch, first_line
from everstep.state import schedules
from everstep.state.object_settings import Setting, differ, settings_in
from everstep.state.optimizer_settings import Settings, describe, scheduled_keys
from everstep.state.optimizers import steps_made_by
from everstep.state.param_groups import groups_of
from everstep.state.schedules import RATE_KEYS, Replay, Snapshot
from everstep.torch_private.schedulers import NOT_SETTINGS, count_in

# These choose among equivalent kernels, and the loaded state is placed for the former choice.
_KERNEL_KEYS = frozenset({"foreach", "fused", "capturable", "differentiable"})
# OneCycleLR and CyclicLR keep these settings in the parameter groups.
_CYCLE_KEYS = frozenset({"max_lr", "min_lr", "max_momentum", "base_momentum"})
# A scheduler's smaller numbers are taken for factors, powers and rates, and not for lengths.
LENGTH_MIN = 4

_NEEDS_STATE = "{} was off, and the optimizer has no state for it"
_CANNOT_REPLAY = (
    "{}, and the rate that follows from this is unknown. Everstep can replay only an optimizer's "
    "single scheduler, built before memory.restore() for all of its parameter groups"
)
_REPLAY_FAILS = "{} cannot advance to its count of {:,} ({})"


class SettingsRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint has of the settings. This is a stored format."""

    built: Settings
    # These counts of steps show which checkpoint the script had loaded itself before. They are
    # empty if it had loaded none. Release 0.9 has not recorded them.
    loaded_at: tuple[int, ...] | None = None
    # The search for variables saves only what the loop changes. These are the present values of
    # the schedulers that it has found.
    found: dict[str, Any] = {}


class Length(NamedTuple):
    """A length that this script has built differently than the checkpoint's."""

    name: str
    built: float
    former: float
    loaded: float


@dataclasses.dataclass(frozen=True)
class _Edit:
    name: str
    # The path within its object.
    path: str
    setting: Setting
    former: str
    value: Any


class SettingEdits:
    """Follows the optimizers and schedulers of one training, on one rank."""

    def __init__(self, unwrap: Callable[[Mapping[str, Any]], dict[str, Any]] = dict) -> None:
        """`unwrap` returns the optimizers and schedulers among or within some objects."""
        self._unwrap = unwrap
        self.passed: Mapping[str, object] = {}
        self._find: Callable[[], Mapping[str, object]] | None = None
        # These are by the ids of the objects, which the snapshots keep alive.
        self._built: dict[int, Snapshot] = {}
        self._loaded_at: list[int] = []
        # This is the checkpoint's record, as long as later checkpoints are to have it too.
        self._inherited: SettingsRecord | None = None
        self._overrides: set[tuple[int, object]] = set()
        # The replays by the names of their schedulers, each with whether an edit needs it.
        self._replays: dict[str, tuple[Replay, bool]] = {}

    # ---- before any load

    def adopt(self, passed: Mapping[str, object]) -> None:
        """Follow the objects that the script has passed."""
        self.passed = passed
        self.note_built(passed)

    def follow(self, find: Callable[[], Mapping[str, object]], *, may_be_positioned: bool) -> None:
        """Also follow those that it has not passed, which `find` returns."""
        self._find = find
        self.note_built(find(), may_be_positioned=may_be_positioned)

    def passed_and_found(self) -> dict[str, object]:
        return {**self.passed, **(self._find() if self._find else {})}

    def note_built(self, objects: Mapping[str, object], *, may_be_positioned: bool = False) -> None:
        """Note the settings of those objects that are new. Call this before anything changes them.

        With `may_be_positioned`, a count of steps does not show a checkpoint of the script.
        """
        for it in self._unwrap(objects).values():
            if id(it) not in self._built:
                built = self._built[id(it)] = Snapshot(it)
                steps = steps_made_by(it) if isinstance(it, Optimizer) else built.count
                if not may_be_positioned:
                    self.note_loaded_at(steps)

    @property
    def has_objects(self) -> bool:
        return bool(self._built)

    @property
    def has_script_loaded(self) -> bool:
        return bool(self._loaded_at)

    def note_loaded_at(self, count: int) -> None:
        """Note a count that is positive only if the script has loaded a checkpoint of its own."""
        if count > 0:
            self._loaded_at.append(count)

    # ---- saving

    def record(self) -> SettingsRecord:
        found = {
            name + path: setting.read()
            for name, it in self._found_schedulers().items()
            for path, setting in settings_in("", it).items()
            if setting.key == "base_lrs" or schedules.is_constant(it, setting)
        }
        if self._inherited is not None:
            return msgspec.structs.replace(self._inherited, found=found)
        built = {
            _name_of(name, path): str(self._built[id(it)].values[path])
            for name, it in self._objects().items()
            for path in self._editable(it)
        }
        return SettingsRecord(built=built, loaded_at=tuple(self._loaded_at), found=found)

    # ---- after the final load

    def complete_load(self, saved: SettingsRecord | None, overrides: Collection[Setting]) -> None:
        """Leave all settings as the checkpoint has them, except for the overrides."""
        self._inherited = saved
        self._overrides = {it.identity for it in overrides}
        for name, it in self._found_schedulers().items():
            # The script may have overridden this scheduler's settings too, before it was found.
            if saved is not None and not self._overrides_in(it.optimizer):
                for path, setting in settings_in(name, it).items():
                    if path in saved.found:
                        setting.write(saved.found[path])

    def describe_edits(self) -> str:
        """After `complete_load`, name the edited settings with both values, or return ""."""
        objects = self._objects().items()
        return _described([edit for name, it in objects for edit in self._edits_of(name, it)])

    def describe_unknown(self) -> str:
        """Name the settings that differ from the loaded ones, if there is no record to compare."""
        if self._has_own_checkpoint or self._recorded() is not None:
            return ""
        optimizers = (it for it in self._objects().items() if isinstance(it[1], Optimizer))
        return _described(
            [
                _Edit(_name_of(name, path), path, setting, str(setting.read()), value)
                for name, it in optimizers
                for path, setting in self._editable(it).items()
                if differ(value := self._built[id(it)].values[path], setting.read())
                if setting.key != "initial_lr" and setting.identity not in self._overrides
            ]
        )

    def apply(
        self,
        *,
        may_have_new_function: bool,
        choose_length: Callable[[Length], float] = lambda it: it.built,
        converted: Collection[str] = (),
    ) -> str:
        """Apply the edits, except for those that need `advance`. Return a line for the log, or "".

        `choose_length` returns the value that an edited length is to have. The line omits the
        schedulers that a resize has `converted`. Raises StateMismatch if an edit cannot apply.
        """
        objects = self._objects()
        edits = {name: self._edits_of(name, it) for name, it in objects.items()}
        for name, it in objects.items():
            if not isinstance(it, Optimizer) and not schedules.needs_metric(it):
                chosen = (_with_chosen_length(edit, choose_length) for edit in edits[name])
                edits[name] = [edit for edit in chosen if edit is not None]
        functions = []
        for name, it in objects.items():
            if isinstance(it, Optimizer):
                functions += self._apply_to(name, it, edits, may_have_new_function)
        for name, it in objects.items():
            if not isinstance(it, Optimizer):
                for edit in edits[name]:
                    edit.setting.write(edit.value)
        if not (self._has_own_checkpoint and self._inherited and self._inherited.loaded_at == ()):
            self._inherited = None
        named = [it for name, each in edits.items() if name not in converted for it in each]
        phrases = [_described(named)]
        phrases += (f"the function of {it}" for it in functions if it not in converted)
        if not any(phrases):
            return ""
        return f"the script's edits apply: {', '.join(filter(None, phrases))}"

    def advance(self, ratios: Mapping[str, float]) -> None:
        """After `apply`, replay the schedules. Their counts are multiplied by these ratios.

        A later call replaces the effect of this one. Raises StateMismatch.
        """
        for name in self.unconvertible(it for it in ratios if ratios[it] != 1):
            why = f"{name} counts steps, of which an epoch now has another number"
            raise StateMismatch(_CANNOT_REPLAY.format(why))
        for name, (replay, is_edited) in self._replays.items():
            if is_edited or name in ratios:
                count = round(replay.saved_count * ratios.get(name, 1))
                try:
                    replay.to(count, is_edited=is_edited)
                except (ValueError, IndexError, ArithmeticError) as error:
                    why = _REPLAY_FAILS.format(name, count, first_line(error))
                    raise StateMismatch(why) from error

    @property
    def has_edited_schedule(self) -> bool:
        return any(is_edited for _, is_edited in self._replays.values())

    def counts(self) -> dict[str, int]:
        """Return the counts of those schedulers whose rates depend on them."""
        return {
            name: count_in(vars(it))
            for name, it in self._objects().items()
            if isinstance(it, LRScheduler) and not schedules.needs_metric(it)
        }

    def unconvertible(self, names: Iterable[str]) -> list[str]:
        """Return those of these schedulers that cannot be set to another count."""
        objects = self._objects()
        optimizers = [it for it in objects.values() if isinstance(it, Optimizer)]
        replayable = {self._replayable_of(it) for it in optimizers}
        return [it for it in names if it not in replayable]

    def schedulers(self) -> dict[str, Any]:
        return {name: it for name, it in self._objects().items() if not isinstance(it, Optimizer)}

    def built_after_load(self) -> dict[str, tuple[Optimizer, Any]]:
        """Return the found schedulers that are newer than their optimizer's snapshot, each with that."""
        optimizers = (it for it in self._objects().values() if isinstance(it, Optimizer))
        return {
            name: (it, scheduler)
            for it in optimizers
            if self._built[id(it)].of_group(0, "initial_lr") is None
            for name, scheduler in self._schedulers_of(it).items()
            if isinstance(scheduler, LRScheduler) and not schedules.needs_metric(scheduler)
        }

    def rates(self) -> list[float]:
        """Return the first group's learning rate of each optimizer."""
        optimizers = (it for it in self._objects().values() if isinstance(it, Optimizer))
        return [float(groups_of(it)[0].get("lr") or 0.0) for it in optimizers]

    def _apply_to(
        self, name: str, optimizer: Optimizer, edits: dict[str, list[_Edit]], may_differ: bool
    ) -> list[str]:
        """Edit an optimizer, and prepare its replay. Name a scheduler whose function has changed."""
        schedulers = self._schedulers_of(optimizer)
        owners = (optimizer, *schedulers.values())
        overridden = {setting.key for it in owners for setting in self._overrides_in(it).values()}
        if overridden & RATE_KEYS:
            edits[name] = [it for it in edits[name] if it.setting.key not in RATE_KEYS]
        rates = [it for it in edits[name] if it.setting.key in RATE_KEYS]
        for edit in edits[name]:
            if _needs_state(optimizer, edit):
                raise StateMismatch(_NEEDS_STATE.format(edit.name))
            if edit.setting.key not in RATE_KEYS:
                edit.setting.write(edit.value)

        if (only := self._replayable_of(optimizer)) is None:
            self._refuse_without_replay(schedulers, edits)
            self._scale(optimizer, schedulers.values(), rates)
            return []
        scheduler = schedulers[only]
        for edit in rates:
            edit.setting.write(edit.value)
        has_function = may_differ and not overridden and schedules.has_other_function(scheduler)
        overrides = {path: it.read() for path, it in self._overrides_in(optimizer).items()}
        replay = Replay(
            self._built[id(optimizer)],
            self._built[id(scheduler)],
            {it.path: it.value for it in edits[only]},
            overrides,
            has_new_rate=bool(rates),
        )
        has_cycle = any(it.setting.key in _CYCLE_KEYS for it in edits[name])
        self._replays[only] = (replay, bool(rates or edits[only] or has_cycle or has_function))
        return [only] if has_function else []

    def _refuse_without_replay(
        self, schedulers: Mapping[str, Any], edits: Mapping[str, list[_Edit]]
    ) -> None:
        for name, count in self.counts().items():
            # A scheduler that has made no step since it was built has the rate that it is to have.
            if (
                name in schedulers
                and edits[name]
                and count > self._built[id(schedulers[name])].count
            ):
                why = f"the script has {_described(edits[name])}"
                raise StateMismatch(_CANNOT_REPLAY.format(why))

    def _scale(self, optimizer: Optimizer, schedulers: Collection[Any], rates: list[_Edit]) -> None:
        """Apply edited rates as factors. Groups that the training has added follow a common one."""
        groups = groups_of(optimizer)
        numbers = {id(group): number for number, group in enumerate(groups)}
        changes = {numbers[id(it.setting.table)]: (float(it.former), it.value) for it in rates}
        built_count = self._built[id(optimizer)].group_count
        if len(changes) == built_count and len(set(changes.values())) == 1:
            changes |= dict.fromkeys(range(built_count, len(groups)), changes[0])
        for number, (old, new) in changes.items():
            schedules.scale_rates(optimizer, schedulers, old, new, number)

    # ---- comparing

    @property
    def _has_own_checkpoint(self) -> bool:
        """Whether the objects came from a checkpoint that the recorded script had not loaded."""
        saved = self._inherited
        return bool(self._loaded_at) and (
            saved is None or saved.loaded_at != tuple(self._loaded_at)
        )

    def _recorded(self) -> Settings | None:
        """Return what the checkpoint's script has built, unless it had loaded another checkpoint."""
        saved = self._inherited
        if saved is None or (saved.loaded_at or ()) != tuple(self._loaded_at):
            return None
        return saved.built

    def _edits_of(self, name: str, it: Any) -> list[_Edit]:
        if self._has_own_checkpoint:
            return []
        recorded = self._recorded() or {}
        edits = []
        for path, setting in self._editable(it).items():
            full_name = _name_of(name, path)
            former = recorded.get(full_name)
            if former is None and setting.key in RATE_KEYS:
                # The script has added or removed a scheduler.
                owner = full_name.rpartition(".")[0]
                former = recorded.get(f"{owner}.lr") or recorded.get(f"{owner}.initial_lr")
            if former is None and (
                setting.key == "initial_lr" or schedules.is_constant(it, setting)
            ):
                former = str(setting.read())
            value = self._built[id(it)].values[path]
            if former not in (None, str(value)) and setting.identity not in self._overrides:
                edits.append(_Edit(full_name, path, setting, str(former), value))
        # Some optimizers choose their own rate, and have None in its place.
        return [
            it
            for it in edits
            if it.setting.key not in RATE_KEYS or "None" not in (it.former, str(it.value))
        ]

    def _editable(self, it: Any) -> dict[str, Setting]:
        """Return the settings that the script has built, without those that a scheduler changes."""
        built = self._built[id(it)].values
        settings = {path: each for path, each in settings_in("", it).items() if path in built}
        if not isinstance(it, Optimizer):
            return {path: each for path, each in settings.items() if each.key not in NOT_SETTINGS}
        editable = {}
        for path, setting in settings.items():
            owner = path.rpartition(".")[0]
            built_keys = [key for key in setting.table if f"{owner}.{key}" in built]
            if setting.key not in _KERNEL_KEYS | scheduled_keys(built_keys):
                editable[path] = setting
        return editable

    def _overrides_in(self, it: object) -> dict[str, Setting]:
        settings = settings_in("", it).items()
        return {path: each for path, each in settings if each.identity in self._overrides}

    # ---- the objects

    def _objects(self) -> dict[str, Any]:
        """Return the optimizers and schedulers that the script has built before its loop."""
        objects = self._unwrap(self.passed_and_found())
        return {name: it for name, it in objects.items() if id(it) in self._built}

    def _found_schedulers(self) -> dict[str, Any]:
        passed = self._unwrap(self.passed)
        objects = self._objects().items()
        return {
            name: it for name, it in objects if name not in passed and isinstance(it, LRScheduler)
        }

    def _schedulers_of(self, optimizer: Optimizer) -> dict[str, Any]:
        # A wrapper of an optimizer shares its groups.
        first = groups_of(optimizer)[0]
        return {
            name: it
            for name, it in self._unwrap(self.passed_and_found()).items()
            if not isinstance(it, Optimizer)
            if any(group is first for group in groups_of(getattr(it, "optimizer", None)))
        }

    def _replayable_of(self, optimizer: Optimizer) -> str | None:
        """Name the optimizer's scheduler, if it has only one and that can be replayed."""
        schedulers = self._schedulers_of(optimizer)
        if len(schedulers) != 1:
            return None
        ((name, it),) = schedulers.items()
        built = self._built.get(id(it))
        return name if built and schedules.can_replay(self._built[id(optimizer)], built) else None


def _name_of(name: str, path: str) -> str:
    """Return a setting's name in the log and in the record, which omit the first group's number."""
    return name + path.removeprefix(".param_groups[0]")


def _with_chosen_length(edit: _Edit, choose: Callable[[Length], float]) -> _Edit | None:
    """Return the edit with the chosen value if it is of a length, or None if that is the loaded one."""
    loaded = edit.setting.read()
    try:
        former = json.loads(edit.former)
    except ValueError:
        return edit
    # A list of milestones has several lengths.
    lists = [it if isinstance(it, list) else [it] for it in (edit.value, former, loaded)]
    numbers = [number for it in lists for number in it]
    if len(set(map(len, lists))) > 1 or not all(type(it) in (int, float) for it in numbers):
        return edit
    if any(max(it, default=0) < LENGTH_MIN for it in lists):
        return edit
    lengths = [Length(edit.name, *it) for it in zip(*lists, strict=True)]
    values = [round(choose(it)) if type(it.built) is int else choose(it) for it in lengths]
    value = values if isinstance(edit.value, list) else values[0]
    is_kept = value == loaded and value != edit.value
    return None if is_kept else dataclasses.replace(edit, value=value)


def _needs_state(optimizer: Optimizer, edit: _Edit) -> bool:
    """Return whether the edit turns on a feature whose state torch makes only in the first step."""
    key = edit.setting.key
    is_feature = key in ("amsgrad", "centered") or (
        key == "momentum" and "centered" in edit.setting.table
    )
    return is_feature and bool(edit.value) and not edit.setting.read() and bool(optimizer.state)


def _described(edits: list[_Edit]) -> str:
    # The private settings of a scheduler follow from its public ones.
    names = sorted((it.name for it in edits), key=lambda name: "._" in name)
    values = {it.name: str(it.value) for it in edits}
    return describe(names, values, {it.name: it.former for it in edits}, "the checkpoint")

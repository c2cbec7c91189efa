"""Keeps the optimizer's or scheduler's settings that the next job's start hooks set differently.

A resume runs the trainer's start hooks again, and then loads the checkpoint to undo them. That is
right for a hook that always does the same. But people also use such a hook to give a resumed
training a new learning rate.

So each checkpoint records what the hooks have set, and which values they had found. The next job's
hooks find those values again, and a different result shows that the hooks have changed. That holds
even for a hook that multiplies a setting.
"""

import contextlib
import enum
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from everstep.state.object_settings import Setting, differ, settings_in

NAMED_MAX = 5

_IS_KEPT = (
    "a start hook sets {}, unlike in the last job. That is kept in place of the checkpoint's value"
)
_IS_UNDONE = (
    "a start hook sets {}, and the resume undoes that, since {}. To change a setting now, set it "
    "in a hook of the training step"
)
_NOT_RECORDED = "this checkpoint does not show whether the last job's hook did the same"
_MAY_DEPEND_ON_STEP = "the hook has already run in this epoch"


class Hook(enum.StrEnum):
    """When a trainer calls the script's hooks. The values are stored."""

    FIT = "fit"
    TRAIN = "train"
    EPOCH = "epoch"


class _Effect(msgspec.Struct, frozen=True, array_like=True):
    """What one call of the hooks has done to a setting."""

    before: Any
    after: Any
    # If this is False, the hooks may still have assigned the value that the setting already had.
    # That shows only with a float, which has no effect unless it is set.
    is_set: bool


class HookRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint has of the settings. This is a stored format."""

    # The values at the save. A trainer may call its hooks before the checkpoint is loaded.
    values: dict[str, Any] = {}
    effects: dict[Hook, dict[str, _Effect]] = {}


class StartHooks:
    """Follows what the start hooks of one training do to the settings, on one rank."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        # This returns the optimizers and schedulers by name, once a hook has been watched.
        self._objects: Callable[[], Mapping[str, object]] | None = None
        self._effects: dict[Hook, dict[str, _Effect]] = {}
        # These describe a pending resume: of this job's checkpoint, or else of the last job's.
        self._is_restart = False
        self._last_job: HookRecord | None = None
        # The new values, each with the reason why it is not kept, or with "".
        self._changes: dict[str, tuple[Any, str]] = {}

    def expect_resume(self, record: HookRecord, *, is_same_job: bool) -> None:
        self._is_restart = is_same_job
        if is_same_job:
            self._effects = dict(record.effects)
        else:
            self._last_job = record

    def record(self) -> HookRecord:
        values = {name: it.read() for name, it in self._settings().items()}
        return HookRecord(values=values, effects=self._effects)

    @contextlib.contextmanager
    def watching(self, hook: Hook, objects: Callable[[], Mapping[str, object]]) -> Iterator[None]:
        """Note what the hooks within the block set in these objects."""
        self._objects = objects
        if self._is_restart:
            yield
            return
        settings = self._settings()
        found = {name: it.read() for name, it in settings.items()}
        inputs = found | self._inputs_for(hook)
        for name, setting in settings.items():
            if _has_floats(setting) or differ(inputs[name], found[name]):
                setting.write(inputs[name])
        given = {name: it.items() for name, it in settings.items()}
        yield
        effects = self._effects[hook] = {}
        for name, setting in self._settings().items():
            before = inputs.get(name)
            after = setting.read()
            pairs = zip(given.get(name, ()), setting.items(), strict=False)
            is_assigned = any(type(old) is float and old is not new for old, new in pairs)
            is_set = is_assigned or differ(before, after)
            if is_set or not _has_floats(setting):
                effects[name] = _Effect(before, after, is_set)
            if is_set:
                self._compare(hook, name, after)
            elif name in found and differ(after, found[name]):
                setting.write(found[name])

    def set_by_last_job(self) -> list[Setting]:
        """Before `finish_resume`, return the settings that the last job's hooks have set."""
        effects = () if self._last_job is None else self._last_job.effects.values()
        names = {name for each in effects for name, it in each.items() if it.is_set}
        return [it for name, it in self._settings().items() if name in names]

    def finish_resume(self) -> list[Setting]:
        """Apply the changes after the last load, and log them. Return the settings that are kept."""
        settings = self._settings()
        phrases: dict[str, list[str]] = {}
        kept = []
        for name, (value, why_undone) in self._changes.items():
            if name in settings and differ(loaded := settings[name].read(), value):
                phrase = f"{name} from {loaded!r:.60} to {value!r:.60}"
                phrases.setdefault(why_undone, []).append(phrase)
                if not why_undone:
                    settings[name].write(value)
                    kept.append(settings[name])
        for why_undone, each in phrases.items():
            named = ", ".join(each[:NAMED_MAX])
            self._warn(
                _IS_UNDONE.format(named, why_undone) if why_undone else _IS_KEPT.format(named)
            )
        self._is_restart = False
        self._last_job = None
        self._changes = {}
        return kept

    def _inputs_for(self, hook: Hook) -> dict[str, Any]:
        """Return the values that the hooks are to find in the next job."""
        if self._last_job is None:
            return {}
        kept = {name: value for name, (value, why) in self._changes.items() if not why}
        effects = self._last_job.effects.get(hook, {}).items()
        repeated = {name: it.before for name, it in effects if it.is_set and it.before is not None}
        return self._last_job.values | kept | repeated

    def _compare(self, hook: Hook, name: str, value: Any) -> None:
        """Decide what becomes of a value that the hooks have set during a resume."""
        if self._last_job is None:
            return
        effects = self._last_job.effects.get(hook)
        last = None if effects is None else effects.get(name)
        if effects is None:
            self._changes[name] = (value, _NOT_RECORDED)
        elif last is not None and not differ(last.after, value):
            # In an undisturbed run, this would overwrite what an earlier hook has set.
            self._changes.pop(name, None)
        elif hook is Hook.EPOCH and last is not None and last.is_set:
            # The same hook may give another value now, since it sees a later step.
            self._changes[name] = (value, _MAY_DEPEND_ON_STEP)
        else:
            self._changes[name] = (value, "")

    def close(self) -> None:
        self._objects = None

    def _settings(self) -> dict[str, Setting]:
        objects = self._objects().items() if self._objects else ()
        return {path: each for name, it in objects for path, each in settings_in(name, it).items()}


def _has_floats(setting: Setting) -> bool:
    return any(type(it) is float for it in setting.items())

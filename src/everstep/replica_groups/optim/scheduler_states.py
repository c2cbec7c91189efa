"""Makes the schedulers of an optimizer a part of the job's state, whenever the script makes them.

A state has two lists of schedulers:

- The *required* ones are those that an es.Optimizer had when its group joined the job. Every group
  must make them, and a state that has other ones is refused.
- The *further* ones are all others: those that the script makes after it has joined, and those of
  an optimizer that is merely registered. They come and go with the phases of the training.

A state may be loaded before the script has made its schedulers, as when it first prints
`manager.current_step()`. The saved schedulers then *wait*. A scheduler that the script makes before
its second update takes over the waiting one of its class that began with the same settings. The log
names a saved scheduler that nobody takes over, and one of the script's that finds no saved state.
"""

import copy
import dataclasses
import logging
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.optim.optimizer_checks import required_arguments
from everstep.replica_groups.optim.scheduler_search import SchedulerSearch
from everstep.state.layout import check_travels
from everstep.state.optimizer_settings import flatten_setting
from everstep.torch_private.schedulers import (
    STEP_COUNTERS,
    count_in,
    last_rates,
)

# The key of the further schedulers in an optimizer's state. It is absent if there are none.
FURTHER_SCHEDULERS_KEY = "further_schedulers"

_CONTINUES = (
    "the script's %s continues at count %d, as in the job's state. If it should begin a new cycle, "
    "end each cycle with `del scheduler`"
)
_NEXT_CYCLE = "the script's %s begins a new cycle, since the job's ran as long as the one before it"
_BEGINS_ANEW = (
    "the schedule of the script's %s begins at count 0, since the job's state has no such "
    "scheduler with the same settings. If it should continue, and the script does not handle "
    "that, step it to the job's count once (`everstep help schedulers`)"
)
_NOT_MADE = (
    "the job's state has a %s at count %d, but this script did not create one with the same "
    "settings in time. Unless that schedule is over, create the scheduler before the loop, or as "
    "soon as manager.current_step() is at or past its first step (`everstep help schedulers`)"
)
_CANNOT_BE_SAVED = "the script's %s is not part of the job's state, so its schedule starts over after a restart: %s"

log = logging.getLogger("everstep")


@dataclasses.dataclass(kw_only=True, eq=False)
class _Saved:
    """One scheduler, as a state holds it."""

    class_name: str
    state: dict[str, Any]
    # The settings that the job's scheduler had when it was made. A required one has none here.
    began_with: list[tuple[str, str]] = dataclasses.field(default_factory=list)
    # If it has replaced a scheduler with the same settings, the count which that one had reached.
    cycle_length: int | None = None


class FollowedScheduler:
    """One scheduler of the script. It does not keep the script's object alive."""

    def __init__(self, scheduler: Any, required_name: str) -> None:
        # A name such as "StepLR 0", or "" for a further scheduler.
        self.required_name = required_name
        self.kind = type(scheduler)
        self.own_settings = _initial_settings(scheduler)
        # These two are as in _Saved.
        self.began_with = self.own_settings
        self.cycle_length: int | None = None
        self._reference = weakref.ref(scheduler)
        self._attributes = vars(scheduler)

    @property
    def is_dropped(self) -> bool:
        """Whether the script has let go of the scheduler."""
        return self._reference() is None

    @property
    def scheduler(self) -> Any:
        """The script's object, or a stand-in with its attributes once the script has dropped it."""
        scheduler = self._reference()
        if scheduler is None:
            scheduler = object.__new__(self.kind)
            scheduler.__dict__ = self._attributes
        return scheduler

    @property
    def count(self) -> int:
        """How often the scheduler has been stepped."""
        return count_in(self.state())

    def state(self) -> dict[str, Any]:
        """Return the scheduler's state, without any scheduler or optimizer that it merely holds.

        A warm-up may hold the scheduler that follows it. That one is found and saved by itself.
        """
        return {
            name: value
            for name, value in self.scheduler.state_dict().items()
            if not isinstance(value, LRScheduler | torch.optim.Optimizer)
        }

    def began_alike(self, settings: Iterable[tuple[str, str]]) -> bool:
        """Return whether no setting that both have differs from this scheduler's initial one."""
        own = dict(self.own_settings)
        return all(own.get(name, value) == value for name, value in settings)

    def stands_at(self, saved: _Saved) -> bool:
        """Return whether the script itself has brought this scheduler to where the saved one is.

        It may have stepped it there. Or it has added the job's step within a LambdaLR's function,
        which then gives the job's rate at count 0.
        """
        if self.count == count_in(saved.state) > 0:
            return True
        rates = last_rates(self._attributes)
        return issubclass(self.kind, LambdaLR) and are_equal(rates, last_rates(saved.state))


@dataclasses.dataclass(kw_only=True)
class _Loaded:
    """What is kept of a loaded state, for the schedulers that the script has yet to make."""

    waiting: list[_Saved]
    # Those of the waiting ones that are required.
    required: list[_Saved]
    # The schedulers that have found no saved state.
    without_state: list[FollowedScheduler]
    # What `updates` has returned at the load.
    updates: int
    # Whether the job had made a step. If not, every schedule is right to begin at count 0.
    has_trained: bool
    # For each parameter group, the job's values of the settings that a new scheduler overwrites.
    rates: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    # The counts that the script's schedulers have at those rates.
    counts: dict[FollowedScheduler, int] = dataclasses.field(default_factory=dict)


class SchedulerStates:
    """Follows the schedulers of one optimizer, and saves and loads their states."""

    def __init__(
        self, engine: EngineApi, updates: Callable[[], int], *optimizers: torch.optim.Optimizer
    ) -> None:
        """`updates` counts the updates that this process has made with the optimizer.

        `optimizers` are the optimizer and its wrapper, if it has one.
        """
        self._engine = engine
        self._updates = updates
        self._optimizer = optimizers[0]
        self._search = SchedulerSearch(*optimizers)
        self._has_searched = False
        self.followed: list[FollowedScheduler] = []
        # This rises when a schedule begins or ends, but not when one resumes from a saved state.
        self.changes = 0
        # The schedulers that the script has dropped most recently. A new one may replace them.
        self._dropped: list[FollowedScheduler] = []
        self._loaded: _Loaded | None = None
        self._said: set[tuple[str, str]] = set()

    # ---- finding the schedulers

    def search(self, *, are_required: bool) -> None:
        """Find the schedulers that exist by now. Only the first call does so, and is slow."""
        if self._has_searched:
            return
        self._has_searched = True
        schedulers = self._search.existing()
        if not are_required:
            self._add(schedulers)
            return
        self.followed = [
            FollowedScheduler(scheduler, f"{type(scheduler).__name__} {number}")
            for number, scheduler in enumerate(schedulers)
        ]

    def required(self) -> dict[str, Any]:
        """Return the required schedulers by name. Every replica group has the same names."""
        self.search(are_required=True)
        return {it.required_name: it.scheduler for it in self.followed if it.required_name}

    def refresh(self) -> None:
        """Take note of new and of dropped schedulers. This is cheap enough for every step."""
        if not self._has_searched:
            return
        # The last checkpoint is written after the function that has made a scheduler has returned.
        # That scheduler still belongs in the checkpoint.
        dropped = [it for it in self.followed if not it.required_name and it.is_dropped]
        if dropped and self._engine.is_running:
            self._dropped = dropped
            self.followed = [it for it in self.followed if it not in dropped]
            self.changes += 1
        if schedulers := self._search.new():
            self._add(schedulers)
        if self._loaded is not None:
            self._report(self._loaded)

    def _add(self, schedulers: list[Any]) -> None:
        """Follow further schedulers, and give them the saved states that wait for them."""
        new = [FollowedScheduler(scheduler, required_name="") for scheduler in schedulers]
        new = [it for it in new if self._can_be_saved(it)]
        beginning = new if self._loaded is None else self._continue(new, self._loaded)
        for followed in beginning:
            self._replace_predecessor(followed)
            self.changes += 1
        self.followed += new

    def _can_be_saved(self, followed: FollowedScheduler) -> bool:
        """Check the scheduler's state. It must not keep the rest of the state from being saved."""
        try:
            check_travels(followed.state())
        except Exception as error:
            # The scheduler's own `state_dict` may raise anything.
            self._say(logging.ERROR, _CANNOT_BE_SAVED, followed.kind.__name__, error)
            return False
        return True

    def _replace_predecessor(self, new: FollowedScheduler) -> None:
        """If the script makes the same scheduler again, as for each epoch, note the cycle."""
        for old in (*self._dropped, *self.followed):
            # Two LambdaLRs may differ in nothing but their functions, and both be in use.
            may_be_another = new.kind is LambdaLR and not old.is_dropped
            if old.kind is new.kind and new.began_alike(old.own_settings) and not may_be_another:
                new.cycle_length = old.count
                if old in self.followed and not old.required_name:
                    self.followed.remove(old)

    # ---- saving

    def required_states(self) -> dict[str, Any]:
        self.search(are_required=True)
        return {it.required_name: it.state() for it in self.followed if it.required_name}

    def further_state(self) -> dict[str, Any]:
        """Return the further schedulers as an entry for the optimizer's state, or {} if none."""
        further = [
            _Saved(
                class_name=it.kind.__name__,
                state=it.state(),
                began_with=it.began_with,
                cycle_length=it.cycle_length,
            )
            for it in self.followed
            if not it.required_name
        ]
        # A group may pass the state on before its own script has made the schedulers.
        if self._loaded is not None:
            further += self._loaded.waiting
        by_name = {f"{it.class_name} {number}": {**vars(it)} for number, it in enumerate(further)}
        return {FURTHER_SCHEDULERS_KEY: by_name} if by_name else {}

    # ---- loading

    def fits(self, state: Mapping[str, Any]) -> bool:
        """Return whether the optimizer's `state` has a scheduler for each required one here."""
        required, further = _saved_in(state)
        saved = Counter(it.class_name for it in (*required, *further))
        return Counter(type(it).__name__ for it in self.required().values()) <= saved

    @property
    def lacks_required(self) -> bool:
        """Whether the loaded state has a required scheduler that the script has not made."""
        loaded = self._loaded
        return loaded is not None and any(it in loaded.waiting for it in loaded.required)

    @property
    def are_all_required(self) -> bool:
        """Whether the script and the loaded state have only schedulers that were made at the start."""
        is_waiting = self._loaded is not None and bool(self._loaded.waiting)
        return not is_waiting and all(it.required_name for it in self.followed)

    def load(self, state: Mapping[str, Any], load_optimizer: Callable[[], object]) -> None:
        """Load the schedulers in the optimizer's `state`, and then call `load_optimizer`."""
        self._loaded = None
        self.refresh()
        required, further = _saved_in(state)
        loaded = _Loaded(
            waiting=[*required, *further],
            required=required,
            without_state=[],
            updates=self._updates(),
            has_trained=self._engine.counts.batches_committed > 0,
        )
        for followed in self.followed:
            if saved := self._claim(followed, loaded):
                followed.scheduler.load_state_dict(saved.state)
        load_optimizer()
        # A received state may share tensors with the script's live objects, such as a learning rate
        # that is a tensor. A scheduler that is created later would overwrite those.
        for saved in loaded.waiting:
            saved.state = copy.deepcopy(saved.state)
        if loaded.waiting:
            loaded.rates = [_rates_in(group) for group in self._optimizer.param_groups]
            loaded.counts = {it: it.count for it in self.followed}
        self._loaded = loaded

    def _claim(self, followed: FollowedScheduler, loaded: _Loaded) -> _Saved | None:
        """Take this scheduler's counterpart from the waiting ones. Return it if it is to be loaded.

        Schedulers of one class may be numbered differently in each process. So the counterpart is
        the one whose settings match best. None means that the scheduler stays as it is: it has no
        counterpart, it begins a new cycle, or the script has already brought it to the saved state.
        """
        name = followed.kind.__name__
        of_class = [it for it in loaded.waiting if it.class_name == name]
        alike = [
            it for it in of_class if followed.required_name or followed.began_alike(it.began_with)
        ]
        candidates = alike or [it for it in of_class if followed.stands_at(it)]
        if not candidates:
            loaded.without_state.append(followed)
            return None
        saved = max(candidates, key=lambda it: _count_equal_settings(followed.scheduler, it.state))
        loaded.waiting.remove(saved)
        followed.began_with = saved.began_with or followed.own_settings
        followed.cycle_length = saved.cycle_length
        # A checkpoint at the end of a cycle has the scheduler that the script is about to replace.
        if count_in(saved.state) == saved.cycle_length and not followed.required_name:
            self._say(logging.INFO, _NEXT_CYCLE, name)
            return None
        # If no settings were alike, the match came from `stands_at`, and nothing is left to load.
        return saved if alike else None

    def _continue(self, new: list[FollowedScheduler], loaded: _Loaded) -> list[FollowedScheduler]:
        """Load waiting states into schedulers that were made after the load. Return the others."""
        # Once another scheduler has moved, the saved rates are outdated.
        has_another_moved = any(it.count != count for it, count in loaded.counts.items())
        if has_another_moved or self._updates() > loaded.updates + 1:
            return new
        has_updated = self._updates() > loaded.updates
        counterparts = {it: saved for it in new if (saved := self._claim(it, loaded))}
        stepped = []
        for followed, saved in counterparts.items():
            saved_count = count_in(saved.state)
            # The script may have stepped the scheduler once already, and the load undoes that. The
            # script has created it either at count 0 or at the saved count, so one step gives 1 or
            # the saved count plus 1. If the saved count is 1 too, only an update of the optimizer
            # shows that the scheduler was stepped.
            is_at_saved_count = followed.count == saved_count and not has_updated
            if followed.count in (1, saved_count + 1) and not is_at_saved_count:
                stepped.append(followed.scheduler)
            followed.scheduler.load_state_dict(saved.state)
            if saved_count > 0:
                self._say(logging.INFO, _CONTINUES, saved.class_name, saved_count)
        if counterparts:
            _set_rates(self._optimizer, loaded.rates)
            loaded.counts |= {it: it.count for it in counterparts}
        for scheduler in stepped:
            # A step that needs an argument, such as a loss, cannot be repeated.
            if not required_arguments(scheduler.step):
                scheduler.step()
        return [it for it in new if it not in counterparts]

    def _report(self, loaded: _Loaded) -> None:
        """Name the schedules that do not continue. After the second update, stop waiting."""
        updates_since_load = self._updates() - loaded.updates
        for followed in loaded.without_state:
            # A higher count means that the script has brought the scheduler there by itself.
            if loaded.has_trained and followed.count <= updates_since_load:
                self._say(logging.WARNING, _BEGINS_ANEW, followed.kind.__name__)
        loaded.without_state = []
        if updates_since_load > 1:
            self._loaded = None
            for saved in loaded.waiting:
                self._say(logging.ERROR, _NOT_MADE, saved.class_name, count_in(saved.state))

    def _say(self, level: int, text: str, class_name: str, *values: object) -> None:
        """Log this once for each class. A group that is catching up loads the state many times."""
        if (text, class_name) not in self._said:
            self._said.add((text, class_name))
            log.log(level, text, class_name, *values)


def _saved_in(state: Mapping[str, Any]) -> tuple[list[_Saved], list[_Saved]]:
    """Return the required and the further schedulers in an optimizer's state."""
    required = [
        _Saved(class_name=name.rpartition(" ")[0], state=saved)
        for name, saved in state.get("schedulers", {}).items()
    ]
    return required, [_Saved(**saved) for saved in state.get(FURTHER_SCHEDULERS_KEY, {}).values()]


def _initial_settings(scheduler: Any) -> list[tuple[str, str]]:
    """Return the settings by which a scheduler that was just made is known in another process."""
    attributes = vars(scheduler)
    state = scheduler.state_dict()
    settings = list(flatten_setting("", state))
    if isinstance(scheduler, LambdaLR):
        # Its settings are hidden in its function, and only its rate tells something of them.
        settings += flatten_setting(f"rate at {count_in(state)}", last_rates(attributes))
    return settings


def _rates_in(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the settings of a parameter group that torch's schedulers change."""
    # A scheduler that cycles the momentum adds "max_momentum" to the group.
    names = ("lr", "momentum", "betas") if "max_momentum" in group else ("lr",)
    return {name: copy.deepcopy(group[name]) for name in names if name in group}


def _set_rates(optimizer: torch.optim.Optimizer, rates: list[dict[str, Any]]) -> None:
    # The lengths differ if the script has added a parameter group since the load.
    for group, values in zip(optimizer.param_groups, rates, strict=False):
        for name, value in values.items():
            if isinstance(group.get(name), torch.Tensor):
                # The script may hold this tensor, so it is changed in place.
                group[name].detach().copy_(torch.as_tensor(value, device=group[name].device))
            else:
                group[name] = value


def are_equal(one: Any, other: Any) -> bool:
    """Compare two states. Unlike `==`, this copes with tensors and arrays in them."""
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(are_equal(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(are_equal, one, other, strict=True))
    if hasattr(one, "shape") and type(one) is type(other):
        return one.shape == other.shape and bool((one == other).all())
    return type(one) is type(other) and bool(one == other)


def _count_equal_settings(scheduler: Any, saved: dict[str, Any]) -> int:
    """Count the scheduler's plain attributes, such as `gamma`, that are the same in `saved`."""
    return sum(
        isinstance(value, int | float | str | dict) and repr(value) == repr(saved.get(key))
        for key, value in vars(scheduler).items()
        if key not in STEP_COUNTERS
    )

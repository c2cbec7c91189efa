"""Makes the variables that the script's loop changes a part of the job's state.

The search (state/found/) reads the script's frames, so it runs within the outermost
`manager.steps()` or `sampler.epochs()`. The state has the variables as they were at the latest
boundary. A process that has loaded them keeps them *pending* until its own script is at that
boundary. If the state is from later in the iteration, the replay then changes them as before.

A search takes a few milliseconds, so it is made when somebody reads the state, and otherwise only
now and then. But an emergency save comes at any time, and on another thread. So with a Checkpointer,
each boundary copies the values that the latest search has found.
"""

import contextlib
import threading
import time
from collections.abc import Collection, Generator, Iterator
from typing import Any

from everstep.core.loop.kinds import LoopKind, Start
from everstep.core.loop.phases import Phase
from everstep.errors import ConfigError, StateMismatch
from everstep.monitor.breaks import is_left_on_purpose
from everstep.replica_groups.engine.checks.advice import Advice
from everstep.replica_groups.engine.join_choice import JoinChoice
from everstep.replica_groups.engine.loop.listeners import Listener, Order
from everstep.replica_groups.engine.loop.script_loop import ScriptLoop
from everstep.replica_groups.engine.own_variables import OwnVariables
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.state.found.copier import BYTES_MAX, Copier, Copy, memory_of
from everstep.state.found.copy_format import Moment, PackedCopy
from everstep.state.found.messages import listed, variables_of
from everstep.state.found.record import Entry, Path
from everstep.state.nested import tensors_in
from everstep.state.objects import Objects
from everstep.torch_private.tracing import untraced

# This is the key in the engine's part of the state.
KEY = "variables"
# Searches that nobody has asked for take this share of the time.
SHARE_OF_TIME = 0.001
# Stopping a job loses little up to this step.
FIRST_STEPS = 100

_WAITS = (
    "the other groups pause while a group rejoins, because the script has not registered {names}, "
    "which may follow the weights. To avoid the pause, pass it to manager.register(). If the loop "
    "never changes it, pass its name in ignore= to es.Manager (`everstep help ema`)"
)
_FOUND_LATE = (
    "{names} may follow the weights, and was found only after this group had joined. A group that "
    "rejoins would update it with outdated weights while it catches up. Pass it to "
    'manager.register() before the loop, or pass join="wait" to es.Manager (`everstep help ema`)'
)
_TOO_LARGE = (
    "the loop changes `{name}`, which would start over in a group that restarts: variables that are "
    "not registered may take {limit} MiB. Pass it to manager.register() before the loop. If the "
    'training does not depend on it, pass ignore=["{name}"] to es.Manager (`everstep help ema`)'
)
_OF_MAIN_RANK = (
    "only the main rank changes `{name}`, so a group that takes over that role has an outdated "
    "value. Assign it on every rank, and test manager.is_main only around what logs or saves"
)
_LATE = (
    "the loop creates `{name}`, so its state starts over in a group that restarts. Create it before "
    "the loop (`everstep help ema`)"
)
_BEHIND_GUARD = (
    "`{name}` changes only in a block that a flag guards. A group that restarts gets neither, and "
    "runs that block when its condition holds. If that gives another value, keep both in a dict, "
    "and pass that to manager.register() (`everstep help ema`)"
)
_BEGAN_DIFFERENTLY = (
    "this group keeps its own {names}, since the groups began with different values. If such a "
    "value is the job's, give it the same first value on all ranks. Otherwise pass its name in "
    "ignore= to es.Manager"
)
_CANNOT_LOAD = (
    "the script's variables cannot be restored: {why}. If the script has been edited, pass that "
    "variable's name in ignore= to es.Manager"
)


class FoundVariables(Listener):
    """Follows the script's outermost loops. Only `state_dict` may be called on another thread."""

    # This must forbid catching up before JoinChoice sets that up.
    order = Order.LOOP

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        loop: ScriptLoop,
        join_choice: JoinChoice,
        advice: Advice,
        *,
        is_wanted: bool,
        ignore: Collection[str],
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._loop = loop
        self._machine = loop.machine
        self._join_choice = join_choice
        self._advice = advice
        self._is_wanted = is_wanted
        self._ignore = ignore
        self._first_starts: dict[Path, int | None] = {}
        # The script has called `manager.steps()`. It may join the job before it enters that loop.
        self._expects_loop = False
        self._open: _OpenLoop | None = None
        self.own = OwnVariables(participant, live_state, self._starts)
        self._latest: Copy | None = None
        self._pending: PackedCopy | None = None
        # The script has got this copy, and replays the rest of the copy's iteration.
        self._replayed: PackedCopy | None = None
        # The state has this many committed steps that the variables lack.
        self._commits_to_replay = 0

    def turn_off(self) -> None:
        """Leave the state to a trainer."""
        self._is_wanted = False

    def expect_loop(self) -> None:
        self._expects_loop = True

    @property
    def is_active(self) -> bool:
        """Whether the script is within a loop whose variables are searched."""
        return self._open is not None

    @property
    def _is_needed(self) -> bool:
        """Whether the search is on, and a group may rejoin or a job resume."""
        participant = self._participant
        if not (self._is_wanted and participant.is_running):
            return False
        return participant.session.runtime.has_lighthouse or self._live_state.has_checkpointer

    # ---- the loop

    def follow[T](self, kind: LoopKind, items: Generator[T]) -> Iterator[T]:
        """Yield the items of a loop with a count."""
        if self._open is not None or not self._is_needed:
            yield from items
            return
        copier = self._new_copier(self._first_starts)
        self._open = _OpenLoop(kind, copier, self._live_state.registry.changes)
        try:
            # `yield from` would close `items` first, and that copies the final state.
            for item in items:  # noqa: UP028
                yield item
        except GeneratorExit:
            if (
                is_left_on_purpose()
                and self._may_search
                and copier.found.search.variables.is_in_loop
            ):
                self._search(Moment.END)
            raise
        finally:
            self._open = None
            self._replayed = None
            items.close()

    @untraced
    def _new_copier(self, first_starts: dict[Path, int | None]) -> Copier:
        parts = self._live_state.registry.parts.values()
        memory: set[int] = set()
        # A registered function or object may save what the script also has in a variable.
        for part in parts:
            if part.is_scripts and part.name not in self._live_state.registry.modules:
                # The script's function may raise anything, as for a variable that is not set yet.
                with contextlib.suppress(Exception):
                    memory.update(map(memory_of, tensors_in(dict(part.save()))))
        copier = Copier(self._objects(), self._ignore, memory, first_starts)
        copier.begin()
        return copier

    def _objects(self) -> Objects:
        registry = self._live_state.registry
        owners = {name: it.owner for name, it in registry.parts.items()}
        owners |= {name: it.inner for name, it in registry.wrapped_optimizers.items()}
        return Objects({name: it for name, it in owners.items() if it is not None}, checks=False)

    def before_step_begins(self) -> None:
        """Before this group joins, forbid catching up if a variable may follow the weights."""
        has_loop = self._open is not None or self._expects_loop
        if self._participant.has_ever_begun or not (has_loop and self._is_needed):
            return
        if not self._join_choice.may_catch_up:
            return
        copier = self._new_copier({}) if self._open is None else self._copier(self._open)
        if names := copier.weights():
            if self._join_choice.catches_up:
                self._warn(_WAITS.format(names=listed(names)))
            self._join_choice.forbid_catch_up()

    def iteration_starts(self, start: Start) -> None:
        """Report an iteration's start to the loop. Give the script its pending variables there."""
        loop = self._open
        if loop is None or not self._may_search:
            self._loop.iteration_starts(start)
            return
        if loop.kind.is_epoch:
            self._note_level(loop, start)
        try:
            self._loop.iteration_starts(start)
        except BaseException:
            # A group that must leave saves its state after the loop is gone.
            if self._machine.phase is Phase.AT_BOUNDARY and not loop.is_searched:
                self._search(loop.moment)
            raise
        if self._pending is not None:
            self._load_pending(loop, self._pending, start)
        elif self._latest is None and self._live_state.has_checkpointer:
            # No boundary precedes the first iteration, and a save within that is replayed from here.
            self._search(loop.moment)

    @untraced
    def _note_level(self, loop: _OpenLoop, start: Start) -> None:
        """Tell the search where an epoch or its batches begin."""
        found = loop.copier.found
        if start.kind is loop.kind:
            loop.moment = Moment.OUTER
            loop.has_batches = False
            loop.boundaries = 0
            found.begin_epoch()
        elif not loop.has_batches:
            loop.moment = Moment.INNER
            loop.has_batches = True
            found.search.script.note_loop()
            found.begin_inner_loop()

    def batches_end(self) -> None:
        if self._open is not None:
            self._open.has_batches = False

    def at_boundary(self) -> None:
        loop = self._open
        if loop is None or not self._may_search:
            return
        self._replayed = None
        self._commits_to_replay = 0
        loop.is_copied = loop.is_searched = False
        loop.boundaries += 1
        # Most variables change within the first iterations of a loop or an epoch.
        if loop.boundaries.bit_count() == 1 or time.monotonic() >= loop.next_search_at:
            self._search(loop.moment)
            self._report()
        elif self._live_state.has_checkpointer:
            self._refresh(loop)

    def end_loop(self, kind: LoopKind, *, is_job_beyond: bool = False) -> None:
        """Report that a loop has run out. The code after it needs the variables too."""
        loop = self._open
        if loop is not None and kind is loop.kind and self._may_search:
            pending = self._pending
            if pending and pending.description.moment is Moment.END and not is_job_beyond:
                self._load(loop, pending, is_final=True)
                self._pending = None
            loop.moment = Moment.END
            self._search(Moment.END)
        self._loop.loop_runs_out(kind, is_job_beyond=is_job_beyond)

    # ---- copying

    @property
    def _may_search(self) -> bool:
        loop = self._open
        is_own_thread = loop is not None and loop.thread is threading.current_thread()
        return is_own_thread and self._participant.is_running

    def _starts(self) -> dict[str, int] | None:
        return None if self._open is None else self._open.copier.starts()

    def _copier(self, loop: _OpenLoop) -> Copier:
        """Return the loop's Copier, which then knows all that the script has registered so far."""
        changes = self._live_state.registry.changes
        if loop.registry_changes != changes:
            loop.registry_changes = changes
            loop.copier.found.search.objects = self._objects()
        return loop.copier

    @untraced
    def _search(self, moment: Moment) -> None:
        loop = self._open
        assert loop is not None
        began = time.monotonic()
        self._latest = self._copier(loop).take(moment, self._step, self._participant.rank_name)
        loop.is_copied = loop.is_searched = True
        loop.next_search_at = began + (time.monotonic() - began) / SHARE_OF_TIME

    @untraced
    def _refresh(self, loop: _OpenLoop) -> None:
        latest = self._latest
        is_alike = latest is not None and latest.description.moment is loop.moment
        if (
            latest is not None
            and is_alike
            and (refreshed := loop.copier.refresh(latest, self._step))
        ):
            self._latest = refreshed
            loop.is_copied = True
        else:
            self._search(loop.moment)

    @property
    def _step(self) -> int:
        """How many committed steps the script's variables have seen."""
        return self._participant.known_step() - self._commits_to_replay

    def replays_commit(self) -> bool:
        """Return whether the script's next step replays a commit that the variables have yet to see.

        Call this once before each vote of an optimizer.
        """
        if not (self._commits_to_replay and self._machine.discards_step):
            return False
        self._commits_to_replay -= 1
        return True

    def _report(self) -> None:
        """Say which variables a group that restarts would not get right."""
        latest = self._latest
        assert latest is not None
        for name, has_weights in latest.too_large.items():
            text = _TOO_LARGE.format(name=name, limit=BYTES_MAX >> 20)
            if has_weights and self._participant.known_step() <= FIRST_STEPS:
                raise ConfigError(text)
            self._warn(text)
        for name in latest.of_main_rank:
            self._warn(_OF_MAIN_RANK.format(name=name))
        for name in latest.behind_guard:
            self._warn(_BEHIND_GUARD.format(name=name))
        for name in latest.late:
            self._warn(_LATE.format(name=name))
        if latest.weights and self._join_choice.catches_up:
            self._warn(_FOUND_LATE.format(names=listed(latest.weights)))

    def _warn(self, text: str) -> None:
        self._advice.warn_once(text.replace("%", "%%"))

    def state_dict(self) -> dict[str, object]:
        if self._pending is not None:
            return {KEY: self._pending.to_bytes()}
        loop = self._open
        if loop is not None and self._may_search:
            is_at_boundary = self._machine.phase is Phase.AT_BOUNDARY
            if not (loop.is_searched if is_at_boundary else loop.is_copied):
                self._search(loop.moment)
        latest = self._latest
        # Even if nothing had changed by the boundary, the replay must count the steps since then.
        is_needed = latest is not None and (latest.values or latest.description.step != self._step)
        return {KEY: latest.pack()} if latest is not None and is_needed else {}

    # ---- loading

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # A group that catches up has had its variables since it began to run the loop.
        if self._participant.session.stepper.is_in_step or not self._is_wanted:
            return
        content = state.get(KEY)
        self._pending = None if content is None else PackedCopy.from_bytes(content)
        self._replayed = None

    def _load_pending(self, loop: _OpenLoop, pending: PackedCopy, start: Start) -> None:
        machine = self._machine
        is_epoch = loop.kind.is_epoch and start.kind is loop.kind
        if machine.is_before_position:
            if is_epoch and start.number == machine.position.number:
                self._load(loop, pending, is_final=False)
            return
        self._load(loop, pending, is_final=True)
        self._pending = None
        self._replayed = pending if machine.is_replay and pending.description.as_of_save else None
        if machine.is_replay:
            self._commits_to_replay = self._participant.known_step() - pending.description.step
        if is_epoch:
            loop.copier.found.begin_epoch()
        self._search(loop.moment)

    @untraced
    def _load(self, loop: _OpenLoop, packed: PackedCopy, *, is_final: bool) -> None:
        copier = self._copier(loop)
        own = self._own_entries(copier, packed)
        try:
            copier.load(packed, own, is_final=is_final)
        except StateMismatch as error:
            raise ConfigError(_CANNOT_LOAD.format(why=error)) from None
        runtime = self._participant.session.runtime
        if is_final and runtime.group_rank == 0:
            if restored := copier.found.restored:
                runtime.log.info("%s", restored)
            if own:
                names = listed(variables_of(it.path for it in own))
                runtime.log.warning("%s", _BEGAN_DIFFERENTLY.format(names=names))

    def _own_entries(self, copier: Copier, packed: PackedCopy) -> list[Entry]:
        if packed.description.rank_name == self._participant.rank_name:
            return []
        return copier.own_entries(packed.description, self.own.names)

    def objects_restored(self) -> None:
        if self._open is not None and self._replayed is not None and self._may_search:
            copier = self._open.copier
            copier.undo_replay(self._replayed, self._own_entries(copier, self._replayed))


class _OpenLoop:
    """The outermost loop that the script is in."""

    def __init__(self, kind: LoopKind, copier: Copier, registry_changes: int) -> None:
        self.kind = kind
        self.copier = copier
        self.thread = threading.current_thread()
        # `Registry.changes` when the Copier got the registered objects.
        self.registry_changes = registry_changes
        # Where the latest iteration has started.
        self.moment = Moment.OUTER
        # The script is within a loop over an epoch's batches.
        self.has_batches = False
        # The boundaries since the loop or its epoch began.
        self.boundaries = 0
        # The latest copy is of the latest boundary, and a search has made it.
        self.is_copied = False
        self.is_searched = False
        # This is a monotonic time.
        self.next_search_at = 0.0

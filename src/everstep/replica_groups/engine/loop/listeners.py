"""Lets features follow a script's steps, so that the code of a step names none of them.

A feature is a Listener. It overrides the events that it needs, and is added to the engine's list
when the Engine is made, or when the script first uses it. Events come on the training thread. The
emergency save thread may also call `state_dict`.
"""

import enum
from collections.abc import Callable
from typing import Any, Concatenate, NamedTuple

from everstep.core.loop.kinds import LoopKind
from everstep.replica_groups.engine.loop.step_so_far import Complaint
from everstep.replica_groups.engine.reductions.step_result import EndedAttempt, StepResult


class Order(enum.IntEnum):
    """Listeners get each event in this order, and otherwise in the order of their addition."""

    # These tell the loop's machine more about the script.
    LOOP = enum.auto()
    # These keep, save or check the job's state.
    STATE = enum.auto()
    # These warn the user, or report to the agent or the lighthouse.
    REPORTS = enum.auto()


class DecidedStep(NamedTuple):
    """A step that is decided. The samplers and the modules have yet to move on."""

    result: StepResult
    # This identifies the kind of step, in a loop with several optimizers (core/loop/step_kinds.py).
    step_kind: str
    # The script itself has skipped the update, as a GradScaler does.
    is_skipped: bool
    has_script_reduction: bool
    # This is None if the group has not taken part, or has been evicted.
    attempt: EndedAttempt | None
    # This is why this rank has voted no, if it has.
    complaint: Complaint


class Listener:
    """A feature's base class. Its methods are the events, in the order that a script meets them.

    They do nothing by default.
    """

    order = Order.STATE

    def session_begins(self) -> None:
        """The Manager has started."""

    def objects_restored(self) -> None:
        """The script has reached a loaded state's position, and its objects were reset to it."""

    def at_boundary(self) -> None:
        """An iteration starts, and groups are about to be let in."""

    def between_steps(self) -> None:
        """The state is that of the last step, and a resume would find this place."""

    def may_save(self) -> None:
        """This is a good place for a checkpoint. All ranks of the group come here."""

    def before_step_begins(self) -> None:
        """A step is about to begin. That may join the job, and send or replace the state."""

    def step_begun(self) -> None: ...

    def before_vote(self, step_kind: str) -> None: ...

    def step_decided(self, step: DecidedStep) -> None: ...

    def loading_fails(self, error: Exception) -> None:
        """A sampler or loader has raised while it drew a batch."""

    def batches_end(self) -> None:
        """An epoch's batches have run out, and the script's own lines for its end follow."""

    def loop_runs_out(self, kind: LoopKind) -> None: ...

    def no_step_remains(self) -> None:
        """A loop has run out, and the job has not trained beyond that loop's end."""

    def script_ends(self, error: BaseException | None) -> None:
        """The Manager ends, and its group is still a member."""

    def state_dict(self) -> dict[str, object]:
        """Return this listener's entries in the engine's part of the job's state."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """`state` is the engine's whole part, which any release may have saved."""


_EVENTS = [name for name, value in vars(Listener).items() if callable(value)]


class Listeners:
    """The one list of an engine's listeners."""

    def __init__(self) -> None:
        self._listeners: list[Listener] = []
        # For each event, the methods that override it. Most listeners have few.
        self._methods: dict[str, list[Callable[..., Any]]] = {name: [] for name in _EVENTS}

    def add(self, listener: Listener) -> None:
        """Add a listener. It does not get an event that is being dispatched right now."""
        self._set([*self._listeners, listener])

    def remove(self, listener: Listener) -> None:
        self._set([it for it in self._listeners if it is not listener])

    def _set(self, listeners: list[Listener]) -> None:
        self._listeners = sorted(listeners, key=lambda it: it.order)
        self._methods = {
            name: [
                getattr(it, name)
                for it in self._listeners
                if getattr(type(it), name) is not getattr(Listener, name)
            ]
            for name in _EVENTS
        }

    def tell[**P](
        self, event: Callable[Concatenate[Listener, P], None], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Call a method of Listener on all, as in `tell(Listener.before_vote, step_kind)`."""
        for method in self._methods[event.__name__]:
            method(*args, **kwargs)

    def state_dict(self) -> dict[str, object]:
        state: dict[str, object] = {}
        for method in self._methods[Listener.state_dict.__name__]:
            state |= method()
        return state

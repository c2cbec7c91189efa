"""An optimizer whose step is a step of the whole job: voted, committed by every member or by none."""

import copy
import dataclasses
import gc
import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from everstep.collectives.torch_private import untraced
from everstep.compat.releases import run_before_step
from everstep.engine.buckets import local_part
from everstep.engine.recovering import Stateful
from everstep.engine.stepper import StepResult
from everstep.errors import ConfigError
from everstep.settings.config import check_flag
from everstep.train.edited_settings import EditedSettings, settings_of
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer_state import load_exactly

STEPPED_TWICE_MAX = 3


def _of_wrapped(name: str) -> Any:
    return property(
        lambda self: getattr(self._optimizer, name),
        lambda self, value: setattr(self._optimizer, name, value),
    )


class Optimizer(torch.optim.Optimizer):
    """Wraps a torch optimizer; `step()` returns a StepResult. Clip and unscale between backward and step, as ever.

    - `schedulers` advance when a step commits, and only then. Those that the script steps itself need not be named.
      Joiners recover both with the optimizer.
    - `skip_nonfinite`: abort the step on every member when an averaged gradient is infinite or NaN.
    - `before_step` is called in `step()`, before the vote. It is there for scripts of release 0.1.0.

    `zero_grad()` begins a step, unless the script calls it after `step()`: then the forward pass does. A step that was
    reduced and never decided (a GradScaler skipped it) is voted down in `zero_grad()`.
    """

    # a GradScaler itself skips the steps of fused ones, too: all groups then do
    _step_supports_amp_scaling = False

    # torch's own __init__ would make a second optimizer of this: everything is the wrapped one's
    def __init__(
        self,
        manager: Manager,
        optimizer: torch.optim.Optimizer,
        *,
        before_step: Callable[[], object] | None = None,
        schedulers: Sequence[Stateful] = (),
        skip_nonfinite: bool = False,
        name: str = "optimizer",
    ) -> None:
        engine = engine_of(manager, "Optimizer")
        check_flag("skip_nonfinite", skip_nonfinite)
        if not (before_step is None or callable(before_step)):
            raise ConfigError(f"before_step={before_step!r} is no function: pass it uncalled")
        if isinstance(optimizer, torch.optim.LBFGS):
            raise ConfigError(
                "LBFGS computes the loss several times within one step, and each would have to be averaged over the "
                "replica groups: use another optimizer"
            )
        self._engine = engine
        self._optimizer = optimizer
        self._before_step = before_step
        self._script_schedulers = ScriptSchedulers(optimizer, self)
        # everything that it steps was averaged when so many modules had been wrapped
        self._checked_at = 0
        self._schedulers = list(schedulers)
        self._stepped_to: list[int] = []  # the schedulers, by this
        self._stepped_twice = 0  # that often in a row the script has stepped them, too
        self._skip_nonfinite = skip_nonfinite
        self._name = name
        self._other = ""  # what the optimizer is whose state this one was to take over
        self._edited = EditedSettings()
        self._turn = engine.add_optimizer(name, self._prepare)
        manager.register_state_dict_fn(name, self._load_as_joiner, self._state_for_joiners)
        for index, scheduler in enumerate(self._schedulers):
            manager.register(f"{name}.scheduler.{index}", scheduler)

    @untraced
    def step(self, closure: Callable[[], Any] | None = None) -> StepResult:  # type: ignore[override]
        """Vote; if every member votes ok, update the parameters. `closure` recomputes the loss once, before the vote.

        Raises only what the script's own code raises, ConfigError, and LighthouseRefused: never a peer's failure.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self._changes_nothing():
            self._optimizer.step()
            why = "this step changed no weight: it only made the optimizer's state"
            return StepResult(
                False, self._engine.current_step(), self._engine.num_participants(), why, loss
            )
        self._engine.live_state.check_place(self._name, self._load_as_joiner)
        if self._other:
            raise ConfigError(
                f"{self._name!r} is {self._kind} in this group, and {self._other} in the others: make optimizers and "
                "schedulers alike in every group, those of a later phase when manager.current_step() says so"
            )
        if self._before_step is not None:
            run_before_step(self._engine, self._before_step)
        if self._skip_nonfinite and not all(
            bool(torch.isfinite(it).all()) for it in self._gradients()
        ):
            self._engine.report_error(FloatingPointError("an averaged gradient is not finite"))
        if self._checked_at != self._engine.modules.wrapped_so_far or not self._checked_at:
            self._engine.check_averaged(p for group in self.param_groups for p in group["params"])
            self._checked_at = self._engine.modules.wrapped_so_far
        self._check_schedulers()
        self._script_schedulers.before_step()
        decision = self._engine.decide(turn=self._turn)
        if decision.committed:
            self._optimizer.step()
            for scheduler in self._schedulers:
                scheduler.step()  # type: ignore[attr-defined]
            self._stepped_to = [
                getattr(scheduler, "last_epoch", 0) for scheduler in self._schedulers
            ]
        self._script_schedulers.step_decided(decision.committed)
        return decision if loss is None else dataclasses.replace(decision, loss=loss)

    def _check_schedulers(self) -> None:
        now = [getattr(scheduler, "last_epoch", 0) for scheduler in self._schedulers]
        is_further = bool(now) and now == [count + 1 for count in self._stepped_to]
        self._stepped_twice = self._stepped_twice + 1 if is_further else 0
        if self._stepped_twice == STEPPED_TWICE_MAX:
            raise ConfigError(
                "es.Optimizer(…, schedulers=…) steps them after each step, and so does the script: leave one out"
            )

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._engine.skip_open_step()
        caller = sys._getframe(1)
        self._engine.zero_gradients((caller.f_code, caller.f_lineno))
        self._optimizer.zero_grad(set_to_none=set_to_none)

    def _prepare(self) -> None:
        """Look at the script's objects before this group joins, while nobody waits for it."""
        schedulers = self._script_schedulers.find()
        # A script that has loaded a checkpoint of its own no longer has its first settings.
        if self._engine.batches_committed == 0:
            self._edited.note_script(settings_of(self._optimizer, schedulers))

    def _state_for_joiners(self) -> dict[str, Any]:
        schedulers = self._script_schedulers.state_dict()
        return {
            "kind": self._kind,
            "schedulers": schedulers,
            "optimizer": self._optimizer.state_dict(),
            "began_with": self._edited.state_dict(),
        }

    @property
    def _kind(self) -> str:
        groups = "+".join(str(len(group["params"])) for group in self.param_groups)
        with_ = " with ".join(["", *self._script_schedulers.find()])
        return f"{type(self._optimizer).__name__} of {groups} parameters{with_}"

    def _load_as_joiner(self, theirs: dict[str, Any]) -> None:
        self._other = "" if theirs["kind"] == self._kind else theirs["kind"]
        if self._other:
            return  # the script is about to change it, or to make a new one
        state = theirs["optimizer"]
        self._script_schedulers.load_state_dict(theirs["schedulers"])
        settings = [
            map(_settings, groups) for groups in (self.param_groups, state.get("param_groups", ()))
        ]
        differing = [
            f"{name}={own[name]} ({theirs[name]} there)"
            for own, theirs in zip(*settings, strict=False)
            for name in own.keys() & theirs.keys()
            if own[name] != theirs[name]
        ]
        groups = self._optimizer.param_groups
        load_exactly(self._optimizer, state)
        for own, loaded in zip(groups, self._optimizer.param_groups, strict=True):
            own.update(loaded)
        self._optimizer.param_groups = groups  # the script may hold them, to set the learning rate
        self._edited.load_state_dict(theirs.get("began_with", ()))
        is_from_checkpoint = self._engine.live_state.is_from_checkpoint
        if is_from_checkpoint or self._engine.batches_committed > 0:
            current = settings_of(self._optimizer, self._script_schedulers.find())
            self._edited.say_unused(current, is_from_checkpoint=is_from_checkpoint)
        elif differing:
            self._engine.advice.overruled(", ".join(differing))

    def _changes_nothing(self) -> bool:
        """torch.distributed.checkpoint makes an optimizer's state so, often on one member alone: no step of the job."""
        if self._engine.has_open_step or any(
            float(group.get("lr", 1.0)) for group in self.param_groups
        ):
            return False
        gradients = self._gradients()
        return bool(gradients) and not any(bool(gradient.any()) for gradient in gradients)

    def _gradients(self) -> list[torch.Tensor]:
        """This rank's parts: a rank that objects does so for all."""
        return [
            local_part(p.grad)
            for group in self.param_groups
            for p in group["params"]
            if p.grad is not None
        ]

    # ---- the wrapped optimizer's

    def __getattr__(self, name: str) -> Any:
        """Hooks, and what is its own, such as the `train()` and `eval()` of a schedule-free one."""
        if name == "_optimizer":  # of a copy that is not made yet
            raise AttributeError(name)
        return getattr(self._optimizer, name)

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """What trainers call it: Lightning's LearningRateMonitor takes its name, and accelerate switches its mode."""
        return self._optimizer

    param_groups, state, defaults = map(_of_wrapped, ("param_groups", "state", "defaults"))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self._optimizer.add_param_group(param_group)
        self._checked_at = 0
        self._engine.live_state.load_again(self._name)

    def state_dict(self) -> dict[str, Any]:
        return self._optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state_dict)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A copy, or what comes out of a pickle, is a plain optimizer: it steps what was copied with it."""
        return _itself, (self._optimizer,)

    def __repr__(self) -> str:
        return f"everstep.Optimizer({self._optimizer!r})"


def _itself(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    return optimizer


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    """Such as the learning rate; those that compare as plain values."""
    plain = {
        name: list(value) if isinstance(value, tuple) else value for name, value in group.items()
    }
    return {
        name: value
        for name, value in plain.items()
        if name != "params" and isinstance(value, float | int | list)
    }


class ScriptSchedulers:
    """The schedulers that the script steps itself: joiners recover them, and an aborted step does not count.

    The optimizer does not know them; they know it. Those made after its first step stay unknown.
    """

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        """The optimizer, and what wraps it: a scheduler may have been given either."""
        self._optimizers = optimizers
        self._found: dict[str, Any] | None = None
        # when the last step was decided
        self._before: tuple[list[Any], list[dict[str, Any]]] | None = None
        # the script steps them after each step, not after each epoch
        self._follows_steps: bool | None = None

    def find(self) -> dict[str, Any]:
        """By names that are the same in every group. The first call looks at every object of the process."""
        if self._found is None:
            # Not gc.get_objects: a tuple that another thread is just making must not be referred to by anybody.
            attributes = [it for it in gc.get_referrers(*self._optimizers) if type(it) is dict]
            alive = [
                it
                for it in gc.get_referrers(*self._optimizers, *attributes)
                if issubclass(type(it), LRScheduler)
            ]
            own = [
                it
                for it in alive
                if any(vars(it).get("optimizer") is optimizer for optimizer in self._optimizers)
            ]
            # their state is in the outer's
            inner = [it for outer in own for it in vars(outer).get("_schedulers", ())]
            # By their types: the garbage collector knows them in another order after each of its runs.
            outer = sorted((it for it in own if it not in inner), key=lambda it: type(it).__name__)
            self._found = {f"{type(it).__name__} {number}": it for number, it in enumerate(outer)}
        return self._found

    def before_step(self) -> None:
        if self._before is not None and self._follows_steps is None:
            self._follows_steps = self._states() != self._before[0]
            self._before = None
        self.take_back()

    def take_back(self) -> None:
        """What followed an aborted step: before the next one, and before a joiner copies the optimizer's state."""
        if self._before is not None and self._follows_steps:
            states, groups = self._before
            for scheduler, state in zip(self.find().values(), states, strict=True):
                scheduler.load_state_dict(copy.deepcopy(state))
            for group, settings in zip(self._optimizers[0].param_groups, groups, strict=False):
                group.update(settings)

    def step_decided(self, is_committed: bool) -> None:
        self._before = None
        if self.find() and is_committed == (self._follows_steps is None):
            groups = self._optimizers[0].param_groups
            settings = [
                {name: copy.copy(value) for name, value in g.items() if name != "params"}
                for g in groups
            ]
            self._before = self._states(), settings

    def _states(self) -> list[Any]:
        return [copy.deepcopy(it.state_dict()) for it in self.find().values()]

    def state_dict(self) -> dict[str, Any]:
        self.take_back()
        return {name: it.state_dict() for name, it in self.find().items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, it in self.find().items():
            it.load_state_dict(state[name])
        self._before = None

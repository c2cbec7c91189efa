"""The parts of Lightning's state that an in-memory checkpoint has besides the model and optimizers.

Each class gives one of them `state_dict()` and `load_state_dict()`.
"""

import contextlib
from collections.abc import Collection
from typing import Any

from everstep.integrations.lightning import memory_batches
from everstep.integrations.lightning.memory_files import CheckpointFiles
from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.memory.steps import TrainerSteps
from everstep.integrations.overrides import Original

_OF_LOGGER_CONNECTOR = (
    "_callback_metrics",
    "_logged_metrics",
    "_progress_bar_metrics",
    "_first_loop_iter",
)
# Lightning's own callbacks need these attributes too, and do not load them.
_OF_CALLBACKS = (
    *("current_score", "_last_global_step_saved", "_last_checkpoint_saved"),
    *("_defer_save_until_validation", "_latest_update_epoch"),
)


class Progress:
    """The counters of the epoch's loop, and settings that earlier epochs' hooks may have made."""

    def __init__(self, trainer: Any, steps: TrainerSteps) -> None:
        self._trainer = trainer
        self._steps = steps
        # An EarlyStopping callback has set `should_stop`.
        self.has_stopped_early = False

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        module = trainer.lightning_module
        return {
            "loop": trainer.fit_loop.epoch_loop.state_dict(),
            # Early stopping may be waiting for `min_epochs`.
            "should_stop": trainer.should_stop and not trainer.fit_loop.done,
            "has_stopped_early": self.has_stopped_early and not trainer.fit_loop.done,
            "accumulation": trainer.accumulate_grad_batches,
            "frozen": [name for name, it in module.named_parameters() if not it.requires_grad],
            "in_eval_mode": [name for name, it in module.named_modules() if not it.training],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        loop.load_state_dict(state["loop"])
        for it in (loop, loop.val_loop, loop.automatic_optimization, loop.manual_optimization):
            # This keeps Lightning from correcting the counters, as it does in its own resume.
            it.on_iteration_done()
        trainer.should_stop = state["should_stop"]
        self.has_stopped_early = state.get("has_stopped_early", False)
        if self._steps.target is None:
            # Only the second load sets this, since GradientAccumulationScheduler rejects any value
            # but 1 when the training starts.
            trainer.accumulate_grad_batches = state["accumulation"]
        parameters = dict(trainer.lightning_module.named_parameters())
        frozen = _as_own(state["frozen"], parameters)
        for name, parameter in parameters.items():
            if parameter.requires_grad == (name in frozen):
                parameter.requires_grad = name not in frozen
        layers = dict(trainer.lightning_module.named_modules())
        in_eval_mode = _as_own(state["in_eval_mode"], layers)
        for name, layer in layers.items():
            layer.training = name not in in_eval_mode


class Metrics:
    """The latest metrics and the epoch's running sums, on which callbacks and schedulers act."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        # Lightning creates a sum at the first `self.log()`. Until then, its state waits here.
        self._waiting: dict[str, dict[str, Any]] = {kind: {} for kind in memory_batches.KINDS}

    def state_dict(self) -> dict[str, Any]:
        connector = self._trainer._logger_connector
        logged = {kind: dict(states) for kind, states in self._waiting.items()}
        for key, metric in self._results.items():
            if not metric.has_reset:
                logged[memory_batches.kind_of(metric)].setdefault(key, _metric_state(metric))
        return {
            "latest": {name: getattr(connector, name) for name in _OF_LOGGER_CONNECTOR},
            **logged,
            "torchmetrics": {name: _metric_state(it) for name, it in self.torchmetrics().items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self._trainer._logger_connector).update(state["latest"])
        self._waiting = {kind: dict(state.get(kind, {})) for kind in memory_batches.KINDS}
        for key, metric in self._results.items():
            saved = self._take(key)
            metric.has_reset = not saved
            vars(metric).update(saved)
        for name, metric in self.torchmetrics().items():
            vars(metric).update(state["torchmetrics"].get(name, {}), _computed=None)

    def update_metrics(self, original: Original, key: str, *args: Any) -> None:
        vars(self._results[key]).update(self._take(key))
        original(key, *args)

    def begin_epoch(self) -> None:
        for states in self._waiting.values():
            states.clear()

    def _take(self, key: str) -> dict[str, Any]:
        """Return the waiting state of this logged value, if there is one, and forget it."""
        return next((it.pop(key) for it in self._waiting.values() if key in it), {})

    def torchmetrics(self) -> dict[str, Any]:
        """Return the module's metrics, whose states its `state_dict()` lacks."""
        kind = import_lightning("core.module").Metric
        layers = self._trainer.lightning_module.named_modules()
        return {name: it for name, it in layers if isinstance(it, kind)}


class CallbackState:
    """The state of a callback that has a `state_dict()`."""

    def __init__(self, callback: Any, name: str, steps: TrainerSteps) -> None:
        self.callback = callback
        self._steps = steps
        self._names = [it for it in _OF_CALLBACKS if it in vars(callback)]
        has_files = isinstance(callback, import_lightning("callbacks").ModelCheckpoint)
        self.files = CheckpointFiles(callback, name, steps) if has_files else None

    def state_dict(self) -> dict[str, Any]:
        attributes = {name: getattr(self.callback, name) for name in self._names}
        with self._ignoring_early_errors():
            return {"state": self.callback.state_dict(), "attributes": attributes}
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        saved = state["attributes"]
        vars(self.callback).update({name: saved[name] for name in self._names if name in saved})
        if (own := state["state"]) and not self._is_used_up_timer(own):
            if self.files is not None:
                own = self.files.adapted(own)
            with self._ignoring_early_errors():
                self.callback.load_state_dict(own)

    def _is_used_up_timer(self, saved: dict[str, Any]) -> bool:
        """Return whether `max_time` has stopped the last job. This job then gets that time anew."""
        timer = self.callback
        if self._steps.is_same_job or not isinstance(timer, import_lightning("callbacks").Timer):
            return False
        if (remaining_s := timer.time_remaining()) is None:
            return False
        return bool(saved["time_elapsed"]["train"] >= remaining_s + timer.time_elapsed())

    def _ignoring_early_errors(self) -> contextlib.suppress:
        """At the first load, a callback may lack what it creates in `on_fit_start` or later."""
        errors = () if self._steps.target is None else (Exception,)
        return contextlib.suppress(*errors)


class DataModuleState:
    """Loads a data module once, before `train_dataloader()`, as Lightning's own resume does.

    Its state may include that of a loader, which would apply a second load to its next epoch.
    """

    def __init__(self, datamodule: Any, steps: TrainerSteps) -> None:
        self._datamodule = datamodule
        self._steps = steps

    def state_dict(self) -> Any:
        is_resuming = self._steps.memory.is_resuming
        return {} if is_resuming else self._datamodule.state_dict()

    def load_state_dict(self, state: Any) -> None:
        if self._steps.target is not None and state:
            self._datamodule.load_state_dict(state)


def _as_own(saved: list[str], own: Collection[str]) -> set[str]:
    """Return the saved names as the script has them, which may have compiled other layers."""
    plain = {name.replace("._orig_mod", "") for name in saved}
    return {name for name in own if name.replace("._orig_mod", "") in plain}


def _metric_state(metric: Any) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}

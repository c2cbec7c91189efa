"""What a rejoining group gets of Lightning's Trainer: the entries of its checkpoint.

The Trainer makes the checkpoint, with the `on_save_checkpoint` hooks of its module and callbacks,
and the group that rejoins passes it to the hooks of a resume. The weights, the optimizers and the
schedulers are sent separately, so the donor takes them out, and the joiner puts them back. The
hyperparameters are not sent, nor is an entry that would need pickle.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.integrations.lightning import stock
from everstep.integrations.lightning.hook_order import HookOrder
from everstep.integrations.lightning.metrics import load_metrics, metrics_of
from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.lightning.progress import end_restart
from everstep.replica_groups.engine.api import check_travels
from everstep.replica_groups.manager import Manager, engine_of

# Each group has these entries of a checkpoint by itself, or gets them in another way.
_NOT_SENT = frozenset(
    {"optimizer_states", "lr_schedulers", "loops", "callbacks"}
    | {"hyper_parameters", "hparams_name", "hparams_type"}
    | {"datamodule_hyper_parameters", "datamodule_hparams_name", "datamodule_hparams_type"}
)
_CANNOT_TRAVEL = "a rejoining group keeps its own {}: %s"
_CANNOT_SAVE = (
    "a rejoining group gets nothing from the on_save_checkpoint hooks for now, since one raises %r"
)
_CANNOT_LOAD = "this group rejoined without the state that %s would load, because it raised %r"

log = logging.getLogger("everstep")


class TrainerState:
    """Reads and loads the Trainer's state, which is registered with the Manager as "trainer"."""

    def __init__(self, manager: Manager, trainer: Any, *, finds_job_running: bool) -> None:
        self._engine = engine_of(manager)
        self._trainer = trainer
        # Other groups already held the job's state when this process started.
        self._finds_job_running = finds_job_running
        # Whether the Trainer has called its `on_train_start` hooks.
        self.has_begun = False
        self.hook_order = HookOrder(trainer)

    # ---- in the group that has the state

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        checkpoint = self._checkpoint()
        weights = trainer.lightning_module.state_dict()
        copies_of_module = [name for name, it in checkpoint.items() if _is_part_of(it, weights)]
        entries = {
            name: entry
            for name, entry in checkpoint.items()
            if name not in _NOT_SENT and name not in copies_of_module
        }
        # A hook may take entries out, to make the file smaller.
        callbacks = checkpoint.get("callbacks") or _calls()._call_callbacks_state_dict(trainer)
        return {
            "has_begun": self.has_begun,
            "step": trainer.global_step,
            "loops": trainer.fit_loop.state_dict(),
            "entries": self._those_that_travel(entries),
            "copies_of_module": copies_of_module,
            "callbacks": self._those_that_travel(callbacks),
            # A checkpoint lacks the rest, since under Lightning's DDP no rank restarts alone.
            # "books" has the attributes of callbacks that their own state lacks.
            "books": {
                str(number): attributes
                for number, callback in enumerate(trainer.callbacks)
                if (attributes := stock.extra_attributes_of(callback))
            },
            "metrics": metrics_of(trainer),
            "versions": [logger.version for logger in trainer.loggers],
        }

    def _checkpoint(self) -> dict[str, Any]:
        """Return the Trainer's checkpoint, or nothing if it has none to give."""
        trainer = self._trainer
        # A new job has nothing to save at step 0. A joiner of a running job may be at step 0 too,
        # but needs its own checkpoint for the entries that are not sent (`_call_load_hooks`).
        if not trainer.global_step and not self._finds_job_running:
            return {}
        module = trainer.lightning_module
        hook_name = module._current_fx_name
        try:
            checkpoint: dict[str, Any] = trainer._checkpoint_connector.dump_checkpoint(False)
        except Exception as error:
            # A hook may rely on what only a later line makes, such as the first validation.
            module._current_fx_name = hook_name
            if self.has_begun:
                self._engine.warn_once(_CANNOT_SAVE, error)
            return {}
        return checkpoint

    def _those_that_travel(self, entries: Mapping[str, object]) -> dict[str, object]:
        return {name: entry for name, entry in entries.items() if self._travels(name, entry)}

    def _travels(self, name: str, entry: object) -> bool:
        """Return whether a joiner can be sent the entry without pickle. If not, warn once."""
        try:
            check_travels({name: entry})
        except ConfigError as error:
            self._engine.warn_once(_CANNOT_TRAVEL.format(str(name).replace("%", "%%")), error)
            return False
        return True

    # ---- in the group that gets it

    def load_state_dict(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        for logger, version in zip(trainer.loggers, state["versions"], strict=True):
            stock.set_version(logger, version)
        for number, attributes in state["books"].items():
            vars(trainer.callbacks[int(number)]).update(attributes)
        # When a job resumes, all groups read one checkpoint, and then get the first group's state.
        # Some callbacks cannot yet give back what they have read.
        has_same_checkpoint = not state["has_begun"] and state["step"] == trainer.global_step > 0
        if has_same_checkpoint:
            return
        if state["step"] > 0 and self._engine.group_place()[0] == 0:
            self.hook_order.warn_of_load_after("on_fit_start")
            if self.has_begun:
                self.hook_order.warn_of_load_after("on_train_start")
        if state["entries"]:
            self._call_load_hooks(state)
        else:
            _calls()._call_callbacks_load_state_dict(trainer, {"callbacks": state["callbacks"]})
        # Loading the loops' state makes Lightning act as after a resume. That is wrong at the start
        # of a job, where the groups fetch the first group's state before any batch.
        if any(state["loops"]["epoch_progress"]["total"].values()):
            trainer.fit_loop.load_state_dict(state["loops"])
        load_metrics(trainer, state["metrics"])
        stock.complete_load(trainer, has_begun=self.has_begun)
        if self.has_begun:
            end_restart(trainer.fit_loop)

    def _call_load_hooks(self, state: dict[str, Any]) -> None:
        """Call what the Trainer calls at a resume, in its order."""
        trainer = self._trainer
        module = trainer.lightning_module
        datamodule = trainer.datamodule
        precision = trainer.precision_plugin
        checkpoint = {
            **self._checkpoint(),
            **{name: module.state_dict() for name in state["copies_of_module"]},
            **state["entries"],
            "callbacks": state["callbacks"],
        }
        _call_hook(module.on_load_checkpoint, checkpoint)
        if type(datamodule).__qualname__ in checkpoint:
            _call_hook(datamodule.load_state_dict, checkpoint[type(datamodule).__qualname__])
        for callback in trainer.callbacks:
            _call_hook(callback.on_load_checkpoint, trainer, module, checkpoint)
        _calls()._call_callbacks_load_state_dict(trainer, checkpoint)
        precision.on_load_checkpoint(checkpoint)
        if type(precision).__qualname__ in checkpoint:
            precision.load_state_dict(checkpoint[type(precision).__qualname__])


def _call_hook(hook: Callable[..., object], *args: object) -> None:
    try:
        hook(*args)
    except Exception as error:
        # The hook may miss an entry that could not be sent. The group must still rejoin.
        log.warning(_CANNOT_LOAD, getattr(hook, "__qualname__", hook), error)


def _is_part_of(entry: object, weights: Mapping[str, object]) -> bool:
    """Return whether this entry of a checkpoint has only the module's own tensors."""
    if not isinstance(entry, Mapping) or not entry or not entry.keys() <= weights.keys():
        return False
    tensors = [(it, weights[name]) for name, it in entry.items() if isinstance(it, torch.Tensor)]
    return all(isinstance(own, torch.Tensor) and it.is_set_to(own) for it, own in tensors)


def _calls() -> Any:
    return import_lightning("trainer.call")

"""Saves what the script's `on_save_checkpoint` hooks add, and gives it to `on_load_checkpoint`."""

import contextlib
from collections.abc import Iterator
from typing import Any

from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.memory.steps import TrainerSteps
from everstep.state.contents.modules import module_adapter

# The hooks of Lightning's own classes save nothing that an in-memory checkpoint lacks.
_LIBRARIES = ("lightning", "pytorch_lightning", "everstep")


def has_own_hook(owner: object, hook: str) -> bool:
    """Return whether the script, or a library other than Lightning, has defined this hook."""
    module = getattr(getattr(owner, hook, None), "__module__", None)
    return module is not None and module.partition(".")[0] not in _LIBRARIES


class HookState:
    """The entries that the module and the callbacks add to Lightning's checkpoints."""

    def __init__(self, trainer: Any, steps: TrainerSteps) -> None:
        self._trainer = trainer
        self._steps = steps

    @property
    def is_needed(self) -> bool:
        """Whether anything would load the entries. A hook that only saves may write large files."""
        return any(self._calls("on_load_checkpoint"))

    def state_dict(self) -> dict[str, Any]:
        checkpoint = self._lightnings_entries()
        own = dict(checkpoint)
        weights = set(checkpoint["state_dict"])
        with self._ignoring_early_errors():
            for hook, arguments in self._calls("on_save_checkpoint"):
                hook(*arguments, checkpoint)
        added = {key: it for key, it in checkpoint.items() if key not in own}
        for key, known in (("state_dict", weights), ("callbacks", set())):
            added[key] = {
                name: it for name, it in checkpoint.get(key, {}).items() if name not in known
            }
        return added

    def load_state_dict(self, state: dict[str, Any]) -> None:
        checkpoint = self._lightnings_entries()
        checkpoint |= state | {"state_dict": checkpoint["state_dict"] | state["state_dict"]}
        with self._ignoring_early_errors():
            # Lightning loads the module before the callbacks.
            for hook, arguments in reversed(list(self._calls("on_load_checkpoint"))):
                hook(*arguments, checkpoint)

    def _calls(self, name: str) -> Iterator[tuple[Any, tuple[object, ...]]]:
        """Yield the hooks of this name, each with the arguments that precede the checkpoint."""
        trainer = self._trainer
        module = trainer.lightning_module
        for callback in trainer.callbacks:
            if has_own_hook(callback, name):
                yield getattr(callback, name), (trainer, module)
        if has_own_hook(module, name):
            yield getattr(module, name), ()

    def _lightnings_entries(self) -> dict[str, Any]:
        """Return what a hook may read in a checkpoint. Nothing is gathered or copied for it."""
        trainer = self._trainer
        module = trainer.lightning_module
        # The state of the whole loop would include that of the loaders.
        loop = trainer.fit_loop.epoch_loop.state_dict()
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": import_lightning().__version__,
            "state_dict": dict(module_adapter(module).state().content),
            "loops": {"fit_loop": {f"epoch_loop.{key}": it for key, it in loop.items()}},
            "callbacks": {},
            "optimizer_states": [],
            "lr_schedulers": [it.scheduler.state_dict() for it in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }

    def _ignoring_early_errors(self) -> contextlib.suppress:
        """At the first load, a hook may lack what its class creates in `on_fit_start` or later."""
        errors = () if self._steps.target is None else (Exception,)
        return contextlib.suppress(*errors)

"""Saves what the script's `on_save_checkpoint` hooks add, and gives it to `on_load_checkpoint`."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from everstep.core.error_kinds import ErrorKind, classify_error
from everstep.integrations.lightning.package import has_own_hook
from everstep.integrations.memory.steps import TrainerSteps
from everstep.integrations.overrides import wrap_methods
from everstep.memory.errors import HookFailed
from everstep.state.contents.modules import module_adapter
from everstep.state.optimizers import is_zero_redundancy

# A hook may add to these entries of Lightning's checkpoint too.
_EXTENDED = ("state_dict", "callbacks")
_HAS_RAISED = "a checkpoint hook of the script has raised {!r}"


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
        known = {key: set(checkpoint[key]) for key in _EXTENDED}
        with self._handling_errors():
            for hook, arguments in self._calls("on_save_checkpoint"):
                hook(*arguments, checkpoint)
        added = {key: it for key, it in checkpoint.items() if key not in own}
        for key in _EXTENDED:
            entries = checkpoint.get(key, {}).items()
            added[key] = {name: it for name, it in entries if name not in known[key]}
        return added

    def load_state_dict(self, state: dict[str, Any]) -> None:
        checkpoint = self._lightnings_entries()
        checkpoint |= state | {key: checkpoint[key] | state[key] for key in _EXTENDED}
        with self._handling_errors():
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
        """Return Lightning's own checkpoint before any hook. Nothing is gathered or copied for it."""
        trainer = self._trainer
        module = trainer.lightning_module
        connector = trainer._checkpoint_connector
        replacements: list[tuple[object, str, Callable[..., object]]] = [
            (connector, "_get_lightning_module_state_dict", lambda _: _local_weights(module)),
            (trainer.strategy, "optimizer_state", lambda _, it: _local_state(it)),
            # The loop would add the loaders' states, and asking for those may start their workers.
            (trainer.fit_loop, "on_save_checkpoint", _nothing),
            *((it, "on_save_checkpoint", _nothing) for it in (module, *trainer.callbacks)),
            *((it, "state_dict", self._state_if_ready) for it in trainer.callbacks),
        ]
        if trainer.datamodule is not None and self._steps.memory.is_resuming:
            replacements.append((trainer.datamodule, "state_dict", _nothing))
        with contextlib.ExitStack() as undo:
            for owner, name, replacement in replacements:
                undo.push(wrap_methods(owner, replacement, name))
            checkpoint: dict[str, Any] = connector.dump_checkpoint(weights_only=False)
        return checkpoint

    def _state_if_ready(self, state_dict: Callable[[], Any]) -> object:
        state: dict[str, Any] = {}
        with self._handling_errors():
            state = state_dict()
        return state  # noqa: RET504 - an early error leaves it empty

    @contextlib.contextmanager
    def _handling_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            # At the first load, a hook may lack what its class creates in `on_fit_start` or later.
            if self._steps.target is not None:
                return
            is_bug = classify_error(error) in (ErrorKind.WRONG_VALUE, ErrorKind.PROGRAMMING)
            if is_bug and self._steps.memory.is_resuming:
                raise HookFailed(_HAS_RAISED.format(error)) from error
            raise


def _nothing(*_: object) -> dict[str, Any]:
    return {}


def _local_weights(module: torch.nn.Module) -> dict[str, Any]:
    return dict(module_adapter(module).state().content)


def _local_state(optimizer: Any) -> Any:
    if is_zero_redundancy(optimizer):
        return optimizer.optim.state_dict()
    return optimizer.state_dict() if hasattr(optimizer, "state_dict") else {}

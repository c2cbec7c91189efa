"""Warns about Lightning callbacks that may get their state too late when a replica group rejoins.

At a resume, Lightning loads the state before `on_fit_start` and `on_train_start`. A rejoining group
cannot keep that order. It can join only once `on_fit_start` has finished its model and optimizers.
If it catches up while the others train, it loads the state again after it has run some batches.
The hooks are not called a second time, since they may do anything.
"""

import logging
from typing import Any

from everstep.integrations.lightning.package import has_own_hook

_LOAD_HOOKS = ("load_state_dict", "on_load_checkpoint")
_LOADS_LATE = (
    "%(name)s: a rejoining group calls %(load)s() after %(hook)s(), whereas a resume calls it "
    "before. State that only %(hook)s() applies is lost in that group. If there is any, also apply "
    "it in %(load)s() once %(hook)s() has run"
)

log = logging.getLogger("everstep")


class HookOrder:
    """Warns, once for each class and hook, that a rejoining group loads its state after a hook."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._warned: set[tuple[str, str]] = set()

    def warn_of_load_after(self, hook: str) -> None:
        """Name each callback, and the module, if it defines this hook and also loads state."""
        for owner in (*self._trainer.callbacks, self._trainer.lightning_module):
            name = type(owner).__qualname__
            loads = [it for it in _LOAD_HOOKS if has_own_hook(owner, it)]
            if loads and has_own_hook(owner, hook) and (name, hook) not in self._warned:
                self._warned.add((name, hook))
                log.warning(_LOADS_LATE, {"name": name, "load": loads[0], "hook": hook})

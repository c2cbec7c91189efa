"""Keeps the entries of the job's `state_dict()` that a joiner's module does not have yet.

A forward pass may register a buffer, such as a causal mask, and a script may add a submodule, such
as a target network. Everstep does not create such entries in the joiner, because the script's code
that creates them may set other attributes too. So the received values are kept here, and are copied
into the entries once the script has created those.
"""

import logging
from collections.abc import Mapping

import torch

# torch stores the result of a module's `get_extra_state()` under this key.
_EXTRA_STATE = "_extra_state"
_HAS_OTHER_SHAPE = (
    "%s has the shape %s in the job, but this group has created it with %s, and keeps its own "
    "values. Unless it is only a cache, create it with its full shape before the first step"
)

log = logging.getLogger("everstep")


class LateEntries:
    """The values that were received for entries which one wrapped module does not have yet."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        # The received values that wait for their entries, by `state_dict()` key.
        self._values: dict[str, object] = {}
        # The keys whose whole submodule is still missing, such as "target.weight" without `target`.
        # While there are any, this module differs from the other groups', which
        # gradients/reducer.py reports. A missing buffer of an existing submodule is not
        # listed, since buffers may differ between groups anyway.
        self.lacking: list[str] = []

    @property
    def are_awaited(self) -> bool:
        """Whether a value still waits for its entry, or a submodule is still missing."""
        return bool(self._values or self.lacking)

    def expect(self, values: Mapping[str, object]) -> None:
        """Keep these received values until their entries exist. They replace any earlier ones."""
        self._values = dict(values)
        self.lacking = [name for name in values if not self._has_submodule(name)]

    def fill_in(self) -> None:
        """Copy the waiting values into those entries that the module has by now.

        An entry of another shape keeps its own values, since it may be a cache, such as a mask.
        """
        own = self._module.state_dict()
        for name in self._values.keys() & own.keys():
            value = self._values.pop(name)
            owner, _, key = name.rpartition(".")
            if key == _EXTRA_STATE:
                self._module.get_submodule(owner).set_extra_state(value)
            elif isinstance(value, torch.Tensor) and value.shape != own[name].shape:
                log.warning(_HAS_OTHER_SHAPE, name, list(value.shape), list(own[name].shape))
            elif isinstance(value, torch.Tensor):
                # Autograd ignores a write to `.data`, so a graph that saved the tensor stays valid.
                own[name].data.copy_(value)
        self.lacking = [name for name in self.lacking if not self._has_submodule(name)]

    def end_step(self) -> None:
        """Fill in one last time. Drop the values that still wait, since this step outdates them."""
        self.fill_in()
        self._values = {}

    def _has_submodule(self, name: str) -> bool:
        """Return whether the entry's submodule exists, such as `a.b` for the entry `a.b.weight`."""
        try:
            self._module.get_submodule(name.rpartition(".")[0])
        except AttributeError:
            return False
        return True

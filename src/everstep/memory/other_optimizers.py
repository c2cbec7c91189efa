"""Follows the optimizers that the script has not passed, but that update what it has passed.

A script makes one when it unfreezes layers. The search for its variables (found/) saves that
optimizer. An optimizer for a different module, such as a linear probe's, makes no steps.
"""

import weakref
from collections.abc import Collection

from torch.optim import Optimizer

from everstep.state.found.rules import Names
from everstep.state.inspection.script_variables import find_objects
from everstep.state.objects import Objects
from everstep.state.optimizers import parameters_of
from everstep.state.param_groups import groups_of

_UNSAVED = (
    "an optimizer of class {} that updates the model is neither passed nor among the variables that "
    "are saved, so a resume would lose its state. Create it before the loop and pass it to "
    "es.MemoryCheckpointer. To unfreeze layers later, call its add_param_group(). Since the "
    "checkpoints so far lack its state, only a training in a new directory is exact"
)


class OtherOptimizers:
    """The optimizers of one training that are not among its objects."""

    def __init__(self, objects: Objects, ignore: Collection[str]) -> None:
        self._objects = objects
        self._ignored = Names(ignore)
        # These update nothing that was passed, as long as they have this number of groups.
        self._unrelated: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        # These do. Each has the first and the latest step in which it has stepped.
        self._steps: weakref.WeakKeyDictionary[Optimizer, tuple[int, int]] = (
            weakref.WeakKeyDictionary()
        )
        # The passed objects have the state of these, or the script has said to ignore them.
        self._exempt: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def note_step(self, optimizer: Optimizer, step: int) -> bool:
        """Note a call of `optimizer.step()`. Return whether it counts as a step of the training."""
        if optimizer not in self._steps and not self.updates_objects(optimizer):
            return False
        first, _ = self._steps.get(optimizer, (step, step))
        self._steps[optimizer] = (first, step)
        return True

    def updates_objects(self, optimizer: Optimizer) -> bool:
        groups = len(groups_of(optimizer))
        if self._unrelated.get(optimizer) == groups:
            return False
        given = [it for it in self._objects.by_name.values() if isinstance(it, Optimizer)]
        passed = {id(it) for module in self._objects.modules.values() for it in module.parameters()}
        passed.update(id(it) for each in given for it in parameters_of(each))
        # A passed wrapper, such as a ZeroRedundancyOptimizer, steps an optimizer within it.
        if passed.isdisjoint(map(id, parameters_of(optimizer))) or _is_within(optimizer, given):
            self._unrelated[optimizer] = groups
            return False
        return True

    def why_unsaved(self, step: int, found: Collection[Optimizer]) -> str:
        """Say why a resume from a save after this step would lack an optimizer, or return "".

        One that has made only a single step may be temporary, as in the inner loop of MAML.
        """
        for optimizer, (first, latest) in list(self._steps.items()):
            has_lasting_state = first < latest == step - 1 and any(optimizer.state.values())
            if not has_lasting_state or optimizer in self._exempt or _is_within(optimizer, found):
                continue
            if not self._is_exempt(optimizer):
                return _UNSAVED.format(type(optimizer).__name__)
            self._exempt.add(optimizer)
        return ""

    def _is_exempt(self, optimizer: Optimizer) -> bool:
        found = find_objects((Optimizer,))
        names = (name for name, it in found.items() if it is optimizer)
        is_ignored = any(self._ignored.has((it,)) for name in names for it in Names([name]).names)
        return is_ignored or _is_within(optimizer, self._objects.by_name.values())


def _is_within(optimizer: Optimizer, owners: Collection[object]) -> bool:
    if any(it is optimizer for it in owners):
        return True
    return any(it is optimizer for it in find_objects((Optimizer,), owners).values())

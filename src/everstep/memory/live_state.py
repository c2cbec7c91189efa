"""The state that a checkpoint has of a running script: its objects, and their unused gradients."""

import contextlib
from collections.abc import Collection, Iterator

from everstep.memory.optimizer_steps import OptimizerSteps
from everstep.state.objects import Objects

# The state's key for gradients that no optimizer step has used yet. No object has this name.
GRADIENTS = ""


class LiveState:
    """Reads the state of one rank's objects, without copying their tensors."""

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self.optimizers = OptimizerSteps(objects.by_name)
        # `state_dict()` may step an optimizer in order to initialize it. That is no training step.
        self.is_accessed = False

    @contextlib.contextmanager
    def accessing(self) -> Iterator[None]:
        """Return a context for calling the objects' `state_dict()` or `load_state_dict()`."""
        self.is_accessed = True
        try:
            yield
        finally:
            self.is_accessed = False

    def read(self, without: Collection[object] = ()) -> dict[str, object]:
        with self.accessing():
            state = self.objects.state(without=without)
        return state | {GRADIENTS: self.optimizers.unused_gradients()}

"""Checks the arguments of `manager.allreduce`, and defines the handle that the call returns.

With that call a script reduces a tensor of its own, such as a loss for its log. The Engine adds the
reduction to the current step, as it does with gradients.
"""

from collections.abc import Callable

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.engine.reductions.reduction_log import Reduction
from everstep.replica_groups.engine.step.stepper import Stepper

# An average is reduced as a sum, and divided afterwards.
_REDUCE_OPS = {"avg": ReduceOp.SUM, "sum": ReduceOp.SUM, "min": ReduceOp.MIN, "max": ReduceOp.MAX}


def checked_reduce_op(tensor: torch.Tensor, op: str) -> ReduceOp:
    """Return the collective's operation for the script's `op`, or raise ConfigError."""
    if op not in _REDUCE_OPS:
        raise ConfigError(
            f"op={op!r} is not a supported reduction; use one of {', '.join(_REDUCE_OPS)}"
        )
    if op == "avg" and not (tensor.is_floating_point() or tensor.is_complex()):
        raise ConfigError(
            f"the average of a {tensor.dtype} tensor cannot be stored as {tensor.dtype}; "
            "reduce a floating-point tensor, or use op='sum'"
        )
    return _REDUCE_OPS[op]


class AllReduce:
    """The handle that `manager.allreduce()` returns."""

    def __init__(
        self,
        stepper: Stepper | None,
        reduction: Reduction,
        counter: Callable[[], None] | None = None,
    ) -> None:
        """`stepper` is None if nothing is reduced.

        A group may lose its place in the quorum in the middle of an iteration. Its script then
        continues, but nothing is reduced until that iteration ends. The first `wait` calls
        `counter`, which counts the reduction toward the script's position within its iteration.
        """
        self._stepper = stepper
        self._reduction = reduction
        self._counter = counter

    def wait(self) -> None:
        """Block until the tensor holds the result, or the step aborts. `step()` tells which."""
        if self._stepper is not None:
            self._stepper.wait_for(self._reduction)
        if self._counter is not None:
            self._counter()
            self._counter = None

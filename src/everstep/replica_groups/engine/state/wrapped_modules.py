"""Keeps track of the modules that a script has wrapped in es.DistributedDataParallel.

It also checks that optimizers update only weights whose gradients are averaged over the groups, and
only after the groups have agreed on the step.
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.engine.reductions.uneven_passes import Passes
from everstep.replica_groups.engine.state.registry import Registry
from everstep.torch_private.backward import backward_pass_id


class Reducer(Passes, Protocol):
    """Averages one module's gradients. gradients/reducer.py has the only implementation."""

    # Whether the module has made a forward pass for training since the last vote.
    is_used: bool
    # Whether the step's latest averaged pass has bypassed the wrapper.
    has_averaged_unlike_ddp: bool

    @property
    def is_within_sharded_pass(self) -> bool:
        """Whether the module is sharded, and a backward pass through it has not ended."""

    def has_parameter(self, parameter: torch.Tensor) -> bool:
        """Return whether this is one of the module's parameters."""

    def average_gradients(self) -> None:
        """Average the gradients, unless a backward pass has done so in this step."""

    def restore_nonfinite_buffers(self) -> None:
        """Undo this step in each submodule whose buffers it has made NaN or infinite."""

    def flush(self) -> None:
        """Issue the remaining reductions before the vote, such as the broadcast of the buffers."""

    def step_decided(self, keeps_buffers: bool) -> None:
        """Keep the module's buffers, or restore the values that they had before the step."""

    def remove_hooks(self) -> None:
        """Remove the hooks from the module."""


class WrappedModules:
    """The reducers of all wrapped modules, in the order in which they were wrapped."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._reducers: dict[str, Reducer] = {}
        # How many modules were ever wrapped, including those that were replaced since.
        self.wrapped_so_far = 0
        # True if all ranks of the group must get the same samples, as with tensor parallelism.
        self.share_batches = False

    def add(self, name: str, reducer: Reducer) -> None:
        """Add a module's reducer. It replaces an earlier one of the same name."""
        if name in self._reducers:
            self._reducers[name].remove_hooks()
        self._reducers[name] = reducer
        self.wrapped_so_far += 1

    @property
    def are_used(self) -> bool:
        """Whether any module has made a forward pass for training since the last vote."""
        return any(reducer.is_used for reducer in self._reducers.values())

    @property
    def is_within_sharded_pass(self) -> bool:
        """Whether `state_dict()` would make FSDP free weights that a backward pass still needs."""
        return any(reducer.is_within_sharded_pass for reducer in self._reducers.values())

    @property
    def names(self) -> Iterable[str]:
        return self._reducers.keys()

    @property
    def is_only_one(self) -> bool:
        return len(self._reducers) == 1

    def in_order(self) -> list[Reducer]:
        return list(self._reducers.values())

    def average_gradients(self) -> None:
        for reducer in self._reducers.values():
            reducer.average_gradients()

    def restore_nonfinite_buffers(self) -> None:
        """Take the NaN of a step out of the modules' buffers, since the script skips its update."""
        for reducer in self._reducers.values():
            reducer.restore_nonfinite_buffers()

    def flush(self) -> None:
        for reducer in self._reducers.values():
            reducer.flush()

    def step_decided(self, *, keeps_buffers: bool) -> None:
        """Keep the modules' buffers, or restore the values that they had before the step.

        They are kept if the step has committed, or if the script itself has skipped the update, as
        a GradScaler does.
        """
        for reducer in self._reducers.values():
            reducer.step_decided(keeps_buffers)

    def check_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Raise ConfigError for a parameter with a gradient that no wrapped module averages."""
        for parameter in parameters:
            if parameter.grad is None or self.has_parameter(parameter):
                continue
            if not self._reducers:
                raise ConfigError(
                    "the gradients are not averaged over the replica groups: wrap the model, "
                    "model = es.DistributedDataParallel(manager, model)"
                )
            raise ConfigError(
                f"the optimizer steps a parameter of shape {tuple(parameter.shape)} that no "
                "DistributedDataParallel averages, so the replica groups would drift apart: wrap "
                "the module that it belongs to as well (for example, a loss with learnable "
                "weights), under a different name. If it is a master weight whose gradient the "
                "script sets, leave its .grad None until the es.Optimizer is created"
            )

    def refuse_early_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise ConfigError if this optimizer, which is about to step, trains a wrapped module.

        The hook in engine/checks/plain_steps.py calls this if a torch optimizer's `step()` comes before
        the vote. Only the optimizer's first parameter is checked. `_is_inner_optimizer` explains
        the one exception.
        """
        first = next(_parameters_of(optimizer), None)
        if (
            first is None
            or not self.has_parameter(first)
            or self._is_inner_optimizer(optimizer, first)
        ):
            return
        raise ConfigError(
            f"{type(optimizer).__name__} steps weights that Everstep trains, before the "
            "replica groups have agreed on the step: wrap it, optimizer = "
            "es.Optimizer(manager, optimizer), and step it after backward(). If these are inner "
            "steps, as in Reptile, wrap the optimizer of the outer steps instead"
        )

    def has_averaged_unlike_ddp(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether this optimizer's gradients are averages, but would be local under DDP."""
        return any(
            any(map(reducer.has_parameter, _parameters_of(optimizer)))
            for reducer in self._reducers.values()
            if reducer.has_averaged_unlike_ddp
        )

    def _is_inner_optimizer(
        self, optimizer: torch.optim.Optimizer, parameter: torch.Tensor
    ) -> bool:
        """Return whether `optimizer` makes inner steps on weights that an es.Optimizer steps.

        In the meta-learning method Reptile, a plain optimizer makes a few *inner* steps. The script
        then undoes them, and gives their sum as a gradient to the *outer* optimizer, which is the
        wrapped one. So an optimizer counts as inner if it is not wrapped itself, but shares
        `parameter` with one that is.
        """
        wrapped = self._registry.wrapped_optimizers.values()
        # `each.inner` is the torch optimizer within an es.Optimizer, which is Reptile's outer one.
        outer = [each.inner for each in wrapped if each.inner is not None]
        # A step within a backward pass is never an inner step.
        is_within_backward = backward_pass_id() >= 0
        if is_within_backward or any(each is optimizer for each in outer):
            return False
        return any(stepped is parameter for each in outer for stepped in _parameters_of(each))

    def has_parameter(self, parameter: torch.Tensor) -> bool:
        """Return whether the parameter belongs to a wrapped module."""
        return any(reducer.has_parameter(parameter) for reducer in self._reducers.values())


def _parameters_of(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])

"""Finds *fed* parameters: those whose `.grad` the script sets, such as float32 master weights.

Their gradients need no averaging, since the script derives them from averaged gradients. They must
not be mistaken for the parameters of a module that somebody forgot to wrap. The difference is that
autograd never reaches a fed parameter.
"""

from collections.abc import Iterable

import torch
from torch.utils.hooks import RemovableHandle


class FedParameters:
    """Finds the fed parameters of one optimizer, by watching which ones autograd reaches."""

    def __init__(self) -> None:
        self._hooks: list[RemovableHandle] = []
        # The ids of the parameters that are watched, and of those that autograd has reached.
        self._watched: set[int] = set()
        self._reached: set[int] = set()

    def watch(self, parameters: Iterable[torch.Tensor]) -> None:
        """Note from now on whether a backward pass gives these parameters a gradient."""
        reached = self._reached
        for parameter in parameters:
            # A parameter that already has a gradient is not watched, since its origin is unknown.
            if parameter.grad is not None or id(parameter) in self._watched:
                continue
            self._watched.add(id(parameter))
            if parameter.requires_grad and parameter.is_leaf:
                hook = parameter.register_post_accumulate_grad_hook(  # type: ignore[no-untyped-call]
                    lambda tensor: reached.add(id(tensor))
                )
                self._hooks.append(hook)

    def stop_and_find(self) -> set[int]:
        """Stop watching, and return the ids of the parameters that autograd has not reached."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        return self._watched - self._reached

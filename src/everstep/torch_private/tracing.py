"""Keeps Everstep's own code out of `torch.compile` and of `torch.func` transforms such as `vmap`.

A script may call into Everstep while one of those is active. The private names are
`_disable_dynamo`, `_are_functorch_transforms_active`, and the stack of transforms in `_functorch`.
torch has no public way to detect or suspend a transform.
"""

import contextlib
from collections.abc import Callable, Iterator

import torch
from torch._compile import _disable_dynamo


def untraced[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Keep torch.compile from tracing `function`, which would take a minute and gain nothing.

    The public `torch.compiler.disable` imports the compiler as soon as it decorates, which takes a
    second. `_disable_dynamo` does so only at the first call.
    """
    return _disable_dynamo(function)


def is_within_transform() -> bool:
    """Return whether a `torch.func` transform is active, which may wrap a module's parameters."""
    return torch._C._are_functorch_transforms_active()


@contextlib.contextmanager
def outside_of_transforms() -> Iterator[None]:
    """Suspend all active `torch.func` transforms, so that tensors made in this block are plain."""
    functorch = torch._C._functorch
    transforms = []
    try:
        while is_within_transform():
            transforms.append(functorch.pop_dynamic_layer_stack())
        yield
    finally:
        while transforms:
            functorch.push_dynamic_layer_stack(transforms.pop())

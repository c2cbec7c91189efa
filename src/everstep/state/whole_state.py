"""What both checkpointers need to read the state of all ranks in one process, as for an export."""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from everstep.errors import ConfigError
from everstep.torch_private.modules import STATE_METADATA, without_wrappers

# This returns an uninitialized uint8 tensor of the given size, on the CPU.
Allocate = Callable[[int], torch.Tensor]

# torch.compile holds the original module under this name.
_COMPILED = "_orig_mod"


class CannotMerge(ConfigError):
    """The ranks' values under one name do not make up one value."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"{self.problem}. Leave it out with names=, or read each rank's own state with rank="


class Export(NamedTuple):
    """Where an export keeps its tensors, and how it learns of the progress."""

    allocate: Allocate
    # This gets the rank whose state is read next, and the number of ranks.
    on_rank: Callable[[int, int], None]
    # This gets the size of each read, on any thread.
    on_read: Callable[[int], None]
    # Only this rank's state is exported.
    rank: int | None = None


def cannot_merge(path: str, why: str) -> CannotMerge:
    return CannotMerge(f"{path} cannot be put together: {why}")


def allocate_in_memory(size: int) -> torch.Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


def empty_tensor(allocate: Allocate, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    return allocate(math.prod(shape) * dtype.itemsize).view(dtype).view(tuple(shape))


def wrapped_paths(module: torch.nn.Module) -> tuple[str, ...]:
    """Return the paths of the modules that DDP or DataParallel wraps, such as ("module",)."""
    wrappers = (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)
    layers = module.named_modules(remove_duplicate=False)
    paths = (f"{path}.module" for path, it in layers if isinstance(it, wrappers))
    return tuple(without_wrappers(path).lstrip(".") for path in paths)


def apparent_wrapped_paths(keys: Collection[str]) -> tuple[str, ...]:
    """Stand in for `wrapped_paths` if that was not recorded: a wrapper has no keys of its own."""
    is_wrapped = all(plain_name(key, ()).startswith("module.") for key in keys)
    return ("module",) if is_wrapped else ()


def plain_name(key: str, wrapped: Collection[str]) -> str:
    """Return a key or a layer's path as it would be without DDP and torch.compile."""
    parts = _uncompiled(key)
    paths = [_uncompiled(path) for path in wrapped]
    return ".".join(part for at, part in enumerate(parts) if parts[: at + 1] not in paths)


def with_plain_names(state: Mapping[str, Any], wrapped: Collection[str]) -> dict[str, Any]:
    """Return a module's state dict as the unwrapped module has it."""
    plain = OrderedDict((plain_name(key, wrapped), value) for key, value in state.items())
    # torch looks up each layer's version by its path. A wrapped module comes after its wrapper,
    # whose entry it replaces.
    if versions := getattr(state, STATE_METADATA, None):
        plain_versions = {plain_name(path, wrapped): it for path, it in versions.items()}
        setattr(plain, STATE_METADATA, plain_versions)
    return plain


def _uncompiled(path: str) -> list[str]:
    return [part for part in path.split(".") if part != _COMPILED]

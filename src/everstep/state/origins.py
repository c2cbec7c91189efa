"""Remembers which tensors in host memory were on a GPU in the process that sent or saved them.

A state is usually read into host memory, since the GPU may have no room for it. Its parts are only
loaded later, and may be merged with others or sent on before that. So the origin is kept for each
tensor object, for as long as that exists. replica_groups/engine/state/placement.py uses it to move tensors back to
the GPU.
"""

import enum
from collections.abc import MutableMapping

import torch
from torch.utils.weak import WeakIdKeyDictionary


class Origin(enum.Enum):
    """Where a tensor was when its state was sent or saved."""

    HOST = enum.auto()
    GPU = enum.auto()
    # Checkpoints record no devices if they are from a job on CPUs, or from release 0.6 or earlier.
    UNKNOWN = enum.auto()


_origins: MutableMapping[torch.Tensor, Origin] = WeakIdKeyDictionary()


def note_origin(tensor: object, origin: Origin) -> None:
    if isinstance(tensor, torch.Tensor) and tensor.is_cpu and origin is not Origin.HOST:
        _origins[tensor] = origin


def origin_of(tensor: torch.Tensor) -> Origin:
    """Return the noted origin of a tensor in host memory, or else where the tensor is."""
    return Origin.GPU if tensor.is_cuda else _origins.get(tensor, Origin.HOST)

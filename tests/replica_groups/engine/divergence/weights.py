"""Builds models from given tensors, flips bits in them, and sets up their comparison."""

import torch
from torch import nn

from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.state.registry import Part, Registry
from everstep.state.inspection.parameter_bytes import values_in_memory

DTYPES = [
    torch.float32,
    torch.float64,
    torch.float16,
    torch.bfloat16,
    torch.float8_e4m3fn,
    torch.complex64,
    torch.complex128,
    torch.bool,
    torch.uint8,
    torch.int64,
]


def frozen(values: torch.Tensor) -> nn.Parameter:
    return nn.Parameter(values, requires_grad=False)


def model_of(*parameters: torch.Tensor) -> nn.Module:
    return nn.ParameterList(map(frozen, parameters))


def comparing(model: object, within: int = 100, host: str = "cpu", **others: object) -> Comparison:
    registry = Registry()
    for name, owner in {"model": model, **others}.items():
        registry.add(Part(name, dict, dict, owner))
    return Comparison(registry, within, host=host)


def flip(values: torch.Tensor, byte: int, bit: int = 0) -> None:
    values_in_memory(values)[byte] ^= 1 << bit

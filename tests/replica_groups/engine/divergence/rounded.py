"""Trains parameters with gradients that are the same everywhere, and prints what became of them, bit for bit.

The optimizer's own arithmetic is all that can differ: with ATEN_CPU_CAPABILITY=default it rounds as another CPU does.
"""

import torch

from everstep.state.inspection.parameter_bytes import values_in_memory

ELEMENTS = 3000
STEPS = 100


def trained(dtype: torch.dtype) -> torch.nn.Parameter:
    """After STEPS of SGD with momentum; the last gradient is still there."""
    random = torch.Generator().manual_seed(0)  # of integers: exact on every CPU

    def thousandths() -> torch.Tensor:
        return torch.randint(-1000, 1000, (ELEMENTS,), generator=random) / 1000

    values = (thousandths() * 0.05).to(dtype)
    momentum = torch.zeros_like(values)
    gradient = momentum
    for _ in range(STEPS):
        gradient = thousandths().to(dtype)
        momentum.mul_(0.9).add_(gradient)
        values.add_(momentum, alpha=-0.01)
    parameter = torch.nn.Parameter(values)
    parameter.grad = gradient
    return parameter


if __name__ == "__main__":
    for dtype in (torch.float32, torch.bfloat16):
        print(bytes(values_in_memory(trained(dtype)).tolist()).hex())

"""The files in which a worker saves its weights and its optimizer's state during a campaign.

replay.py repeats the job's steps in plain PyTorch, and compares its own weights with these files.

A file holds the values of its tensors as float32, one after another. The weights are in one file,
and the optimizer's state is in another, with the suffix STATE_SUFFIX.
"""

from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    import torch

STATE_SUFFIX = ".state"


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [it for group in optimizer.param_groups for it in group["params"]]


def state_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the state tensors that have their parameter's shape, such as Adam's two moments."""
    import torch

    return [
        value
        for parameter in parameters_of(optimizer)
        for _, value in sorted(optimizer.state.get(parameter, {}).items())
        if torch.is_tensor(value) and value.shape == parameter.shape and not value.is_sparse
    ]


def write(stream: BinaryIO, tensors: list[torch.Tensor]) -> None:
    import torch

    for tensor in tensors:
        values = bytearray(torch.float32.itemsize * tensor.numel())
        torch.frombuffer(values, dtype=torch.float32).copy_(tensor.detach().flatten())
        stream.write(values)


def read(file: Path) -> torch.Tensor:
    """Return all values of the file as one flat tensor."""
    import torch

    content = bytearray(file.read_bytes())
    # `frombuffer` refuses an empty buffer, and plain SGD has no state.
    if not content:
        return torch.empty(0, device="cpu")
    return torch.frombuffer(content, dtype=torch.float32)

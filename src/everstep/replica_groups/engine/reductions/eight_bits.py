"""Quantizes DiLoCo's weight changes to 8 bits, with a scale for each block of numbers.

An encoded block is one row of int8: a code from -127 to 127 for each number, and then the bytes of
the scale, a float32. A number is its code times the scale. That is a single multiplication, so all
devices decode the same bits.

If a number is NaN or infinite, so is its block's scale, and the whole block decodes to NaN.
"""

import torch
from torch import Tensor

BLOCK_NUMBERS = 256
BLOCK_BYTES = BLOCK_NUMBERS + torch.float32.itemsize
_CODE_MAX = 127


def encode(numbers: Tensor, blocks: Tensor) -> None:
    """Write the float32 `numbers` into `blocks`. This uses `numbers` as scratch memory."""
    rows = numbers.view(-1, BLOCK_NUMBERS)
    scales = torch.maximum(rows.amax(dim=1, keepdim=True), -rows.amin(dim=1, keepdim=True))
    scales /= _CODE_MAX
    # A block of zeros gives NaN here too, and a NaN has no defined conversion to an integer.
    rows.div_(scales).nan_to_num_(nan=0.0).round_().clamp_(-_CODE_MAX, _CODE_MAX)
    blocks[:, :BLOCK_NUMBERS].copy_(rows)
    scales_of(blocks).copy_(scales)


def decode(blocks: Tensor) -> Tensor:
    """Return the numbers as float32, with a row for each block."""
    return blocks[..., :BLOCK_NUMBERS].float().mul_(scales_of(blocks))


def scales_of(blocks: Tensor) -> Tensor:
    return blocks[..., BLOCK_NUMBERS:].view(torch.float32)

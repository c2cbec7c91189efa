"""Measures whether the ranks' copies of a parameter differ by more than rounding.

The ranks do not exchange the parameter, which may have gigabytes. Each splits it into pieces, and
sums each piece. Independent rounding errors make such a sum differ by their size times the square
root of their number, so the sums are divided by that root.
"""

import math

import msgspec
import torch

from everstep.state.inspection.parameter_bytes import float_values

PIECES = 256
# A difference counts as rounding up to this many times the precision of the parameter's dtype, or
# up to this share of its typical value. The latter allows for larger intermediate values.
PRECISIONS_MAX = 4
SHARE_MAX = 1e-5


class Spread(msgspec.Struct, frozen=True, array_like=True):
    """The lowest and the highest sum of each piece of a parameter, on one rank or on several."""

    lows: list[float]
    highs: list[float]
    tolerance: float

    @classmethod
    @torch.no_grad()
    def of(cls, parameter: torch.Tensor) -> Spread:
        """Measure this rank's values. This waits for the GPU."""
        sums: list[float] = []
        tolerance = 0.0
        for values in float_values([parameter]):
            flat = (torch.view_as_real(values) if values.is_complex() else values).reshape(-1)
            pieces = flat.tensor_split(min(PIECES, flat.numel()))
            scaled = [it.sum(dtype=torch.float64) / math.sqrt(it.numel()) for it in pieces]
            sums += torch.stack(scaled).tolist()
            norms = torch.stack([torch.linalg.vector_norm(it.double()) for it in pieces])
            typical = torch.linalg.vector_norm(norms).item() / math.sqrt(flat.numel())
            share = max(PRECISIONS_MAX * torch.finfo(flat.dtype).eps, SHARE_MAX)
            tolerance = max(tolerance, share * typical)
        return cls(sums, sums, tolerance)

    def merge(self, other: Spread) -> Spread:
        return Spread(
            list(map(min, self.lows, other.lows, strict=True)),
            list(map(max, self.highs, other.highs, strict=True)),
            min(self.tolerance, other.tolerance),
        )

    @property
    def is_rounding(self) -> bool:
        pairs = zip(self.lows, self.highs, strict=True)
        return all(high - low <= self.tolerance for low, high in pairs)


def merge_spreads(first: dict[int, Spread], second: dict[int, Spread]) -> dict[int, Spread]:
    return first | {key: it.merge(first.get(key, it)) for key, it in second.items()}

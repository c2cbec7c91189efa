"""Measures whether the ranks' copies of a parameter differ by more than rounding.

The ranks do not exchange the parameter, which may have gigabytes. Each splits it into pieces, and
sums each piece. Independent rounding errors make such a sum differ by their size times the square
root of their number, so the sums are divided by that root.

In bfloat16, a whole update may be as small as a rounding error. So the optimizer's moments are
measured too. They show whether the ranks have averaged their gradients.
"""

import math
from collections.abc import Iterable

import msgspec
import torch
from torch.optim import Optimizer

from everstep.state.inspection.parameter_bytes import float_values

PIECES = 256
# A difference counts as rounding up to this many times the precision of the parameter's dtype, or
# up to this share of its typical value. The latter allows for larger intermediate values.
PRECISIONS_MAX = 4
SHARE_MAX = 1e-5
# Moments of different gradients differ by about their own size.
MOMENT_SHARE_MAX = 0.1


class Spread(msgspec.Struct, frozen=True, array_like=True):
    """The lowest and the highest sum of each piece of a parameter, on one rank or on several."""

    lows: list[float]
    highs: list[float]
    tolerances: list[float]

    @classmethod
    @torch.no_grad()
    def of(cls, tensor: torch.Tensor, share_max: float = SHARE_MAX) -> Spread:
        """Measure this rank's values. This waits for the GPU."""
        sums: list[float] = []
        tolerances: list[float] = []
        for values in float_values([tensor]):
            flat = (torch.view_as_real(values) if values.is_complex() else values).reshape(-1)
            pieces = flat.tensor_split(min(PIECES, flat.numel()))
            scaled = [it.sum(dtype=torch.float64) / math.sqrt(it.numel()) for it in pieces]
            sums += torch.stack(scaled).tolist()
            norms = torch.stack([torch.linalg.vector_norm(it.double()) for it in pieces])
            typical = torch.linalg.vector_norm(norms).item() / math.sqrt(flat.numel())
            share = max(PRECISIONS_MAX * torch.finfo(flat.dtype).eps, share_max)
            tolerances += [share * typical] * len(pieces)
        return cls(sums, sums, tolerances)

    def merge(self, other: Spread) -> Spread:
        return Spread(
            list(map(min, self.lows, other.lows, strict=True)),
            list(map(max, self.highs, other.highs, strict=True)),
            list(map(max, self.tolerances, other.tolerances, strict=True)),
        )

    @property
    def is_rounding(self) -> bool:
        pieces = zip(self.lows, self.highs, self.tolerances, strict=True)
        return all(high - low <= tolerance for low, high, tolerance in pieces)


# The key has the id of a parameter, and the name of one of its moments or "".
Spreads = dict[tuple[int, str], Spread]


def spreads_of(id_: int, parameter: torch.Tensor, optimizers: Iterable[Optimizer]) -> Spreads:
    spreads = {(id_, ""): Spread.of(parameter)}
    for optimizer in optimizers:
        for name, it in getattr(optimizer, "state", {}).get(parameter, {}).items():
            if isinstance(it, torch.Tensor) and it.shape == parameter.shape:
                spreads[id_, str(name)] = Spread.of(it, MOMENT_SHARE_MAX)
    return spreads


def merge_spreads(first: Spreads, second: Spreads) -> Spreads:
    return first | {key: it.merge(first.get(key, it)) for key, it in second.items()}

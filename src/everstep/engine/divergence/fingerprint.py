"""Shows whether the script has changed its weights, without reading all of them.

A *fingerprint* has torch's count of the writes to each parameter, and a sample of its values. The
sample reveals writes by way of `.data`, which torch does not count.
"""

import collections
from collections.abc import Sequence

import torch
from torch import Tensor

from everstep.collectives.torch_private.tensors import writes_to
from everstep.engine.divergence.parameter_bytes import is_dense, local_values

# This many elements are sampled from each parameter, whatever its size.
SAMPLE_ELEMENTS = 1024


class Fingerprint:
    """Shows whether any of these parameters has changed. Making one does not wait for a GPU."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._writes = list(map(writes_to, parameters))
        self._samples = samples_of(parameters)

    def is_unchanged(self) -> bool:
        now = Fingerprint(self._parameters)
        if now._writes != self._writes or now._samples.keys() != self._samples.keys():
            return False
        # The bytes are compared, since a NaN is not equal to itself.
        return all(
            torch.equal(sample.view(torch.uint8), now._samples[kind].view(torch.uint8))
            for kind, sample in self._samples.items()
        )


@torch.no_grad()
def samples_of(parameters: Sequence[Tensor]) -> dict[tuple[torch.device, torch.dtype], Tensor]:
    """Return a copy of the middle of each parameter, as one tensor for each device and dtype."""
    samples = collections.defaultdict(list)
    for values in map(local_values, parameters):
        if values is None or not (values.is_contiguous() or is_dense(values)):
            continue
        elements = values.numel()
        length = min(elements, SAMPLE_ELEMENTS)
        start = values.storage_offset() + (elements - length) // 2
        samples[values.device, values.dtype].append(values.as_strided((length,), (1,), start))
    return {kind: torch.cat(pieces) for kind, pieces in samples.items()}

"""Shows whether the script has changed its weights, without reading all of them.

A *fingerprint* has torch's count of the writes to each parameter, and a sample of its values. The
sample reveals writes by way of `.data`, which torch does not count. Emergency saves and the copy of
the final state use it to detect weights that the script has modified since the last step or the end
of its loop.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from everstep.state.inspection.parameter_bytes import samples_of
from everstep.torch_private.tensors import writes_to

# This is a result of `samples_of`.
Samples = dict[tuple[torch.device, torch.dtype], Tensor]


class Fingerprint:
    """The write counts and sampled values of parameters. Making one does not wait for a GPU."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._writes = list(map(writes_to, parameters))
        self._samples = samples_of(parameters)

    def is_unchanged(self) -> bool:
        now = Fingerprint(self._parameters)
        return now._writes == self._writes and are_same_samples(now._samples, self._samples)


def are_same_samples(one: Samples, other: Samples) -> bool:
    # The bytes are compared, since a NaN is not equal to itself.
    return one.keys() == other.keys() and all(
        torch.equal(sample.view(torch.uint8), other[kind].view(torch.uint8))
        for kind, sample in one.items()
    )

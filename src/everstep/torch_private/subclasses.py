"""Takes sparse tensors apart, and makes a DTensor without a copy.

In-memory checkpoints need this to save and restore such tensors exactly. The private names are:

`DTensorSpec` and `TensorMeta`: `DTensor.from_local` would move the local tensor to the mesh's
device, but FSDP2's CPU offload keeps it on the host.

`Tensor._indices` and `_values`: the public methods refuse an uncoalesced sparse tensor, and
coalescing it would change the rounding of later sums.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor


def dtensor_around(
    local: Tensor,
    mesh: Any,
    placements: Sequence[Any],
    shape: Sequence[int],
    strides: Sequence[int],
) -> Tensor:
    # A script without DTensors should not pay for these imports.
    from torch.distributed.tensor import DTensor
    from torch.distributed.tensor._dtensor_spec import DTensorSpec, TensorMeta

    meta = TensorMeta(torch.Size(shape), tuple(strides), local.dtype)
    return DTensor(local, DTensorSpec(mesh, tuple(placements), meta), requires_grad=False)


def has_own_memory(tensor: Tensor) -> bool:
    """Return whether torch's kernels compute on the tensor itself, not on tensors it wraps."""
    return type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__


def sparse_parts(tensor: Tensor) -> list[Tensor]:
    """Return the indices and values of a COO or CSR tensor, and nothing for any other."""
    if tensor.layout is torch.sparse_coo:
        return [tensor._indices(), tensor._values()]
    if tensor.layout is torch.sparse_csr:
        return [tensor.crow_indices(), tensor.col_indices(), tensor.detach().values()]
    return []

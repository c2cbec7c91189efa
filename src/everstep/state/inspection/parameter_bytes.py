"""Gives access to the bytes that this rank holds of a parameter, in the order of their memory.

A parameter may be sharded over ranks, be without values, or have gaps in its memory. With these
functions, code that compares, checks or restores weights need not tell those cases apart.
"""

import collections
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from everstep.state.layout import as_bytes, as_integers, raw_view
from everstep.state.sharded import is_sharded, local_of
from everstep.torch_private.subclasses import has_own_memory, sparse_parts

# This many elements are sampled from each parameter, whatever its size.
SAMPLE_ELEMENTS = 1024


def local_values(parameter: Tensor) -> Tensor | None:
    """Return this rank's values of the parameter, or None if it has none.

    It has none if it is on "meta", uninitialised or empty, or if its storage has been freed.
    """
    if torch.nn.parameter.is_lazy(parameter):
        return None
    values = local_of(parameter) if is_sharded(parameter) else parameter
    try:
        return values if values.data_ptr() else None
    except RuntimeError:
        # This is a subclass of Tensor that has no memory of its own.
        return None


def plain_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the dense tensors that have this rank's memory of a tensor of any class or layout."""
    if torch.nn.parameter.is_lazy(tensor):
        return []
    local = local_of(tensor)
    if hasattr(local, "__tensor_flatten__"):
        inner = [getattr(local, name) for name in local.__tensor_flatten__()[0]]
        return [plain for it in inner if isinstance(it, Tensor) for plain in plain_tensors(it)]
    if type(local) is Tensor:
        return sparse_parts(local) or [local]
    return [local.as_subclass(Tensor)] if has_own_memory(local) else []


def float_values(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the `plain_tensors` of all `tensors`, except those whose norm torch cannot take."""
    return [
        plain
        for tensor in tensors
        for plain in plain_tensors(tensor)
        if (plain.is_floating_point() or plain.is_complex()) and plain.element_size() > 1
        if plain.numel() and not plain.is_meta and plain.untyped_storage().nbytes()
    ]


def values_in_memory(values: Tensor) -> Tensor:
    """Return the bytes of `values` as a flat uint8 tensor.

    That is a view of the memory in its own order, or a copy if the memory has gaps.
    """
    if is_dense(values):
        return raw_view(values, int(values.storage_offset()) * values.element_size(), values.nbytes)
    return as_bytes(values.detach())


def is_dense(values: Tensor) -> bool:
    """Return whether the elements fill their memory without gaps or overlaps.

    They may do so in any order, such as channels_last.
    """
    # In ascending order, each stride must be the product of the sizes before it. A dimension of
    # size 1 may have any stride.
    expected = 1
    for stride, size in sorted(zip(values.stride(), values.shape, strict=True)):
        if size != 1:
            if stride != expected:
                return False
            expected *= size
    return True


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


@torch.no_grad()
def spaced_samples_of(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return flat tensors with evenly spaced elements of this rank's values."""
    samples = []
    for plain in plain_tensors(tensor.detach()):
        if plain.is_meta or plain.is_quantized or not plain.untyped_storage().nbytes():
            continue
        count = plain.numel()
        # An odd stride does not stay in one column.
        stride = count // SAMPLE_ELEMENTS | 1
        if plain.is_contiguous() or is_dense(plain):
            samples.append(plain.as_strided((count // stride,), (stride,)))
        else:
            # torch has `take` only for the usual dtypes.
            indices = torch.arange(0, count, stride, device=plain.device)
            samples.append(as_integers(plain).take(indices).view(plain.dtype))
    return samples

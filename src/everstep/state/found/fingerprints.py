"""Reduces values to numbers that change when the values do. Of a large value, a sample counts.

The samples of all tensors on one GPU are copied to the host together, which is one synchronization.
"""

import collections
import itertools
from collections.abc import Container, Sequence
from typing import Any

import msgspec
import numpy
import torch
import xxhash
from torch.utils.weak import WeakIdKeyDictionary

from everstep.state.contents import classes
from everstep.state.found.kinds import Kind, Kinds
from everstep.state.frozen_dict import FrozenDict
from everstep.state.inspection.parameter_bytes import SAMPLE_ELEMENTS, spaced_samples_of
from everstep.state.layout import as_integers
from everstep.state.manifest import SCALARS
from everstep.state.optimizers import parameters_of
from everstep.state.param_groups import groups_of, settings_in
from everstep.state.snapshot import memory_of
from everstep.torch_private.tensors import writes_to

# A container is read completely up to this size, which takes under a millisecond.
READ_BYTES_MAX = 1 << 20
# NumPy counts no writes, so the arrays of one value are read completely up to this size in all.
ARRAY_BYTES_MAX = 64 << 20
# Reading a tensor costs as much as reading this many bytes of a container.
TENSOR_COST_BYTES = 1 << 10
SAMPLED_ITEMS = 64


class Fingerprints:
    """Takes the fingerprints of one script's values."""

    def __init__(self, kinds: Kinds) -> None:
        self._kinds = kinds
        self._encoder = msgspec.msgpack.Encoder(enc_hook=self._plain)
        # FSDP replaces a module's parameters while they are gathered, so the first ones are kept.
        self._parameters = WeakIdKeyDictionary()
        # These describe the value that is being encoded.
        self._tensors: list[torch.Tensor] = []
        self._array_bytes = 0
        self._ignored: Container[int] = ()
        # This has each object's number by id, and holds the object, so that no id is used twice.
        self._seen: dict[int, tuple[int, object]] = {}

    def of(self, values: Sequence[object], ignored: Container[int]) -> list[int]:
        """Return a fingerprint of each value. The tensors with `ignored` ids count as constant."""
        self._ignored = ignored
        digests = []
        samples: list[tuple[Any, torch.Tensor]] = []
        for value in values:
            digest = xxhash.xxh3_64(self._encode(value))
            digests.append(digest)
            samples += (
                (digest, it) for tensor in self._tensors for it in spaced_samples_of(tensor)
            )
        self._begin_value()
        _add_samples(samples)
        return [it.intdigest() for it in digests]

    def _begin_value(self) -> None:
        self._tensors = []
        self._seen = {}
        self._array_bytes = 0

    def _encode(self, value: Any) -> bytes:
        self._begin_value()
        if type(value) in SCALARS and type(value) is not bytes:
            return repr(value).encode(errors="replace")
        try:
            if self._kinds.of(value) is Kind.CONTAINER and len(value) > SAMPLED_ITEMS:
                sample = self._encoder.encode((len(value), _some_items(value)))
                cost = len(sample) + TENSOR_COST_BYTES * len(self._tensors)
                if cost * len(value) > READ_BYTES_MAX * SAMPLED_ITEMS:
                    return sample
                self._begin_value()
            return self._encoder.encode(value)
        except TypeError, ValueError, OverflowError, RuntimeError:
            # It contains itself, or has a value that MessagePack lacks, such as a huge integer.
            items = self._kinds.items_of(value) or ()
            return repr([it if type(it) in SCALARS else id(it) for it in items]).encode(
                errors="replace"
            )

    def _plain(self, value: Any) -> object:
        """Return what stands for a value that MessagePack lacks."""
        kind = self._kinds.of(value)
        if kind is Kind.CONSTANT:
            return repr(value)
        if kind is Kind.ARRAY:
            return self._plain_tensor(value) if torch.is_tensor(value) else self._plain_array(value)
        if kind is Kind.MODULE:
            if value not in self._parameters:
                self._parameters[value] = list(value.parameters())
            return [it for it in self._parameters[value] if id(it) not in self._ignored]
        if kind is Kind.OPTIMIZER:
            settings = list(map(settings_in, groups_of(value)))
            return settings, list(getattr(value, "state", {}).values()), parameters_of(value)
        if id(value) in self._seen:
            return self._seen[id(value)][0]
        self._seen[id(value)] = (len(self._seen), value)
        items = self._kinds.items_of(value)
        return type(value).__name__ if items is None else list(items)

    def _plain_array(self, array: Any) -> object:
        if self._array_bytes + array.nbytes > ARRAY_BYTES_MAX:
            array = array.flat[:: array.size // SAMPLE_ELEMENTS | 1]
        self._array_bytes += array.nbytes
        has_buffer = array.flags.c_contiguous and array.dtype.kind in "biufc"
        return array.shape, xxhash.xxh3_64_intdigest(array.data if has_buffer else array.tobytes())

    def _plain_tensor(self, tensor: torch.Tensor) -> object:
        if id(tensor) in self._ignored or torch.nn.parameter.is_lazy(tensor):
            return None
        # ZeRO-3 keeps a parameter's shard beside it.
        tensor = getattr(tensor, "ds_tensor", tensor)
        self._tensors.append(tensor)
        # The number of writes shows what the sample misses, except for writes to `.data`.
        writes = writes_to(tensor) if tensor.numel() > SAMPLE_ELEMENTS else 0
        return tuple(tensor.shape), writes


def is_sampled(value: object) -> bool:
    """Return whether the fingerprint of this array or list may miss a write to a single item."""
    if isinstance(value, numpy.ndarray):
        return value.nbytes > ARRAY_BYTES_MAX
    return isinstance(value, list | dict) and len(value) > SAMPLED_ITEMS


def description_of(value: Any) -> int:
    """Hash the class and the settings of an object that is no data, such as a loader or a loss."""
    attributes = {} if isinstance(value, type) else classes.attributes_of(value)
    settings = [it for it in attributes.items() if type(it[1]) in SCALARS and it[0][0] != "_"]
    name = (
        classes.name_of(value) if isinstance(value, classes.WITHOUT_STATE) else type(value).__name__
    )
    return xxhash.xxh3_64_intdigest(repr((name, settings)).encode(errors="replace"))


def _some_items(container: Any) -> list[object]:
    if isinstance(container, list | tuple):
        return [*container[:: len(container) // SAMPLED_ITEMS], container[-1]]
    items: Any = container.items() if isinstance(container, dict | FrozenDict) else container
    last = () if isinstance(container, set | frozenset) else reversed(items)
    half = SAMPLED_ITEMS // 2
    return [*itertools.islice(items, half), *itertools.islice(last, half)]


def _add_samples(samples: list[tuple[Any, torch.Tensor]]) -> None:
    """Update each digest with its sample's bytes."""
    groups: dict[torch.device, dict[torch.dtype, list[tuple[Any, torch.Tensor]]]]
    groups = collections.defaultdict(lambda: collections.defaultdict(list))
    for digest, sample in samples:
        # torch cannot join tensors of dtypes such as uint4.
        integers = as_integers(sample)
        groups[sample.device][integers.dtype].append((digest, integers))
    for by_dtype in groups.values():
        joined = [torch.cat([it for _, it in each]).view(torch.uint8) for each in by_dtype.values()]
        data = memory_of(torch.cat(joined).cpu())
        for digest, sample in itertools.chain(*by_dtype.values()):
            digest.update(data[: sample.nbytes])
            data = data[sample.nbytes :]

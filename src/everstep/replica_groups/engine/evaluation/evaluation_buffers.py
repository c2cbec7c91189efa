"""Gives all groups the first group's module buffers for an evaluation, and restores them after it.

Buffers such as BatchNorm's statistics may differ among the groups, and a batch's result would then
depend on which group gets it. Most buffers are equal, though. So the first group exchanges digests
with every other group, and then sends only the buffers that differ (evaluation_handover.py).
"""

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch
import xxhash

from everstep.replica_groups.engine.divergence.weight_digest import digest_of_all
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.header import bytes_of
from everstep.replica_groups.engine.reductions.module_buffers import buffers_of

# Maps the digest of a buffer's name, shape and dtype to the digest of its values.
Digests = dict[int, int]


class EvaluationBuffers:
    """The buffers of all registered modules, including extra models such as an EMA."""

    def __init__(self, modules: Mapping[str, torch.nn.Module]) -> None:
        # A buffer's *key* is a digest of its name, shape and dtype, and is the same in all groups.
        self._buffers: dict[int, torch.Tensor] = {}
        for name, module in modules.items():
            for place in buffers_of(module):
                tensor = place.tensor()
                if tensor is not None and not tensor.is_inference() and not tensor.is_meta:
                    # Of a DTensor this takes only the shard that this rank holds.
                    values = local_part(tensor.data)
                    text = f"{name} {place.name} {values.shape} {values.dtype}"
                    self._buffers[xxhash.xxh3_64_intdigest(text.encode())] = values
        # The values that this rank had, for each buffer that may have been overwritten.
        self._originals: dict[int, torch.Tensor] = {}

    def __len__(self) -> int:
        return len(self._buffers)

    @contextlib.contextmanager
    def restored_afterwards(self) -> Iterator[None]:
        try:
            yield
        finally:
            # Two keys may share one tensor. The second clone may then have been made after the
            # tensor was overwritten. So restore in reverse, which writes the first clone last.
            for key, original in reversed(self._originals.items()):
                self._buffers[key].copy_(original)

    def copy_from_rank_0(self, copies: Copies) -> None:
        """Overwrite the buffers with those of this group's rank 0, which `copies` broadcasts.

        This is for a group whose ranks each hold a copy of the model. All its ranks call this.
        """
        if not self._buffers:
            return
        # Only those that differ are copied, since the others may be frozen weights.
        own = torch.tensor([digest_of_all([it]) for it in self._buffers.values()], device="cpu")
        with copies.group_peers.collectives() as group:
            differs = (group.on_cpu.allgather(own) != own).any(dim=0).tolist()
        keys = list(itertools.compress(self._buffers, differs))
        self._save_originals(keys)
        copies.share([self._buffers[key] for key in keys])

    def digests(self) -> Digests:
        return {key: xxhash.xxh3_64_intdigest(self.content([key])) for key in self._buffers}

    def size_of(self, keys: Iterable[int]) -> int:
        return sum(self._buffers[key].nbytes for key in keys)

    def content(self, keys: Iterable[int]) -> bytes:
        """Return the bytes of these buffers, one after another."""
        on_host = (self._buffers[key].cpu().contiguous() for key in keys)
        return b"".join(bytes_of(values) for values in on_host)

    def overwrite(self, keys: Sequence[int], content: bytes) -> None:
        """Overwrite these buffers with the bytes that `content(keys)` gave on another member."""
        self._save_originals(keys)
        start = 0
        for buffer in (self._buffers[key] for key in keys):
            part = bytearray(content[start : start + buffer.nbytes])
            start += buffer.nbytes
            # `torch.frombuffer` raises if it is given no bytes.
            if part:
                values = torch.frombuffer(part, dtype=torch.uint8)
                buffer.copy_(values.view(buffer.dtype).view(buffer.shape))

    def _save_originals(self, keys: Iterable[int]) -> None:
        for key in keys:
            if key not in self._originals:
                self._originals[key] = self._buffers[key].clone()


def differing_keys(one: Digests, other: Digests) -> list[int]:
    """Return the sorted keys of the buffers that both members have, but with different values."""
    return sorted(key for key in one.keys() & other.keys() if one[key] != other[key])

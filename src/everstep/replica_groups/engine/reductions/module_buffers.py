"""Copies a module's buffers into one flat tensor and back, and broadcasts that to other members.

The flat tensor is called a *snapshot*. shared_buffers.py decides when one is taken, sent and
written back. Nothing that a steady step calls here makes the host wait for a GPU.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import torch

from everstep.core.types import Quorum
from everstep.errors import ConfigError
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.upload import upload
from everstep.torch_private.tensors import copy_each

# Each tensor in a snapshot is aligned to the size of the widest dtype, complex128.
_ALIGNMENT = 16
# A snapshot is an int64 tensor. Its elements are called words.
_WORD_BYTES = 8


class Place(NamedTuple):
    """The module and attribute that hold a tensor.

    The tensor is looked up each time, since the module may replace it.
    """

    name: str
    owner: torch.nn.Module
    attribute: str

    def tensor(self) -> torch.Tensor | None:
        return getattr(self.owner, self.attribute, None)


def buffers_of(module: torch.nn.Module) -> Iterator[Place]:
    """Yield the module's buffers, except empty ones and those that DDP is told to ignore."""
    ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
    for path, owner in module.named_modules():
        for attribute, value in owner.named_buffers(recurse=False):
            name = f"{path}.{attribute}".lstrip(".")
            if not torch.nn.parameter.is_lazy(value) and value.numel() and name not in ignored:
                yield Place(name, owner, attribute)


def parameters_of(module: torch.nn.Module) -> Iterator[Place]:
    for path, owner in module.named_modules():
        for attribute, value in owner.named_parameters(recurse=False):
            if value.numel():
                yield Place(f"{path}.{attribute}".lstrip("."), owner, attribute)


class ModuleBuffers:
    """Some tensors of a module, which are read and written together.

    A snapshot is a flat tensor of their bytes, so any dtype will do. It begins with one flag per
    tensor, which is 1 if the snapshot contains that tensor. A tensor whose shape or dtype has
    changed since this object was made, such as a cache that grows, is skipped and never written.
    """

    def __init__(self, places: Iterable[Place]) -> None:
        self.places = list(places)
        # `local_part` returns this rank's part of a DTensor, and a plain tensor as it is.
        values = [local_part(getattr(place.owner, place.attribute).data) for place in self.places]
        self._layout = [(value.shape, value.dtype) for value in values]
        self._device = values[0].device if values else torch.device("cpu")
        # The *staging area* is a scratch snapshot, through which all values are read and written.
        # It is allocated only when it is needed, since it is as large as the tensors together.
        self._staging: _Staging | None = None

    def __len__(self) -> int:
        return len(self.places)

    @property
    def is_on_gpu(self) -> bool:
        return self._device.type == "cuda"

    def without(self, excluded: Collection[Place]) -> ModuleBuffers:
        places = (place for place in self.places if place not in excluded)
        return ModuleBuffers(place for place in places if place.tensor() is not None)

    def snapshot(self) -> torch.Tensor:
        tensors = self._current_tensors()
        staging = self._stage(tensors)
        staging.set_flags(list(tensors))
        return staging.flat.clone()

    def write(
        self,
        snapshot: torch.Tensor,
        *,
        skipped: Collection[str] = (),
        unless_changed_since: torch.Tensor | None = None,
    ) -> None:
        """Copy the snapshot's values into the tensors. Skip the tensors that `skipped` names.

        `unless_changed_since` is an earlier snapshot of these tensors. A tensor whose value has
        changed since then is skipped, too.
        """
        tensors = self._current_tensors()
        if skipped:
            tensors = {
                index: tensor
                for index, tensor in tensors.items()
                if self.places[index].name not in skipped
            }
        if self._device.type == "cpu" and unless_changed_since is None:
            # On the CPU the flags can be read without a wait, so they select the tensors to write.
            staging = self._stage({})
            staging.words.copy_(staging.words_of(snapshot))
            flags = staging.flags_of(snapshot).tolist()
            tensors = {index: tensor for index, tensor in tensors.items() if flags[index] == 1}
        else:
            # `merge` selects the tensors on the device, and the host does not learn which. So stage
            # the current values, let `merge` replace some, and write all of them back.
            staging = self._stage(tensors)
            staging.merge(snapshot, unless_changed_since)
        copy_each(list(tensors.values()), [staging.views[index] for index in tensors])

    def restore_nonfinite(self, snapshot: torch.Tensor) -> None:
        """Write the snapshot back into each submodule that has got a NaN or an infinity since.

        All tensors of such a submodule are written, since they belong together, as BatchNorm's
        statistics and its count do. This waits for a GPU.
        """
        staging = self._stage({})
        staging.words.copy_(staging.words_of(snapshot))
        has_turned = {
            index: _has_turned_nonfinite(staging.views[index], tensor.to(self._device))
            for index, tensor in self._current_tensors().items()
            # torch cannot compare floats of 8 bits.
            if (tensor.is_floating_point() or tensor.is_complex()) and tensor.element_size() > 1
        }
        if not has_turned:
            return
        indices = itertools.compress(has_turned, torch.stack(list(has_turned.values())).tolist())
        if spoilt := {id(self.places[index].owner) for index in indices}:
            self.write(
                snapshot, skipped={it.name for it in self.places if id(it.owner) not in spoilt}
            )

    def values_in(self, snapshot: torch.Tensor) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each tensor that the snapshot contains, with a copy of its value there."""
        # The usual staging area belongs to the training thread, and another thread calls this.
        staging = _Staging(self._layout, self._device)
        staging.flat.copy_(snapshot)
        flags = staging.flags_of(snapshot).tolist()
        tensors = self._current_tensors()
        return [(tensors[index], staging.views[index]) for index in tensors if flags[index] == 1]

    def _current_tensors(self) -> dict[int, torch.Tensor]:
        """Return the tensors that still have their original shape and dtype, by index in `places`.

        Each is returned as `.data`, so that writing to it does not invalidate a graph which the
        script has retained for a backward pass.
        """
        found = {}
        for index, (place, original) in enumerate(zip(self.places, self._layout, strict=True)):
            tensor = place.tensor()
            # A tensor made in inference mode, as in a validation, is read-only outside that mode.
            if tensor is not None and not tensor.is_inference():
                values = local_part(tensor.data)
                if (values.shape, values.dtype) == original:
                    found[index] = values
        return found

    def _stage(self, tensors: dict[int, torch.Tensor]) -> _Staging:
        """Return the staging area, with the values of these tensors in it."""
        if self._staging is None:
            # A validation may call this in inference mode, but training must write the area too.
            with torch.inference_mode(mode=False):
                self._staging = _Staging(self._layout, self._device)
        if tensors:
            copy_each([self._staging.views[index] for index in tensors], list(tensors.values()))
        return self._staging

    # ---- what a joiner fetches: no values, only shapes and dtypes, to check its own against

    def state_dict(self) -> dict[str, object]:
        """Return the dtype and shape that each buffer had when the module was wrapped."""
        return {
            place.name: f"{str(dtype).removeprefix('torch.')} {list(shape)}"
            for place, (shape, dtype) in zip(self.places, self._layout, strict=True)
        }

    def load_state_dict(self, received: dict[str, object]) -> None:
        own = self.state_dict()
        for name in (*own, *received):
            if own.get(name) != received.get(name):
                raise ConfigError(
                    f"the buffer {name!r} is {own.get(name, 'missing')} in this replica group, and "
                    f"{received.get(name, 'missing')} in the others: build the model the same way "
                    "in every group"
                )


def _has_turned_nonfinite(before: torch.Tensor, now: torch.Tensor) -> torch.Tensor:
    """Return whether an element is newly NaN or infinite. A mask may have had -inf all along."""
    return (~now.isfinite() & (now != before) & ~before.isnan()).any()


class _Staging:
    """A flat tensor that is laid out as a snapshot is, with a view for each tensor."""

    def __init__(self, layout: list[tuple[torch.Size, torch.dtype]], device: torch.device) -> None:
        # The flags come first, one byte for each tensor. Each size is rounded up to the alignment.
        # `starts` ends with an extra entry: the total number of bytes. For two tensors of 20 and 8
        # bytes, `sizes` is [2, 20, 8] and `starts` is [0, 16, 48, 64].
        sizes = [len(layout), *(shape.numel() * dtype.itemsize for shape, dtype in layout)]
        padded_sizes = (size + -size % _ALIGNMENT for size in sizes)
        starts = [0, *itertools.accumulate(padded_sizes)]
        self.flat = torch.zeros(starts[-1] // _WORD_BYTES, dtype=torch.int64, device=device)
        as_bytes = self.flat.view(torch.uint8)
        self.views = [
            as_bytes[start : start + size].view(dtype).view(shape)
            for start, size, (shape, dtype) in zip(starts[1:], sizes[1:], layout, strict=False)
        ]
        # The tensors' data begins at this word, after the flags. `words` is a view of all the data.
        self._first_word = starts[1] // _WORD_BYTES
        self.words = self.words_of(self.flat)
        # The indices of the tensors whose flags are set.
        self._flagged: list[int] = []
        # How many words each tensor occupies, with its padding.
        counts = [(end - start) // _WORD_BYTES for start, end in itertools.pairwise(starts[1:])]
        self._word_counts = torch.empty(len(layout), dtype=torch.int64, device=device)
        upload(self._word_counts, torch.tensor(counts, dtype=torch.int64, device="cpu"))

    def flags_of(self, snapshot: torch.Tensor) -> torch.Tensor:
        return snapshot.view(torch.uint8)[: len(self.views)]

    def words_of(self, snapshot: torch.Tensor) -> torch.Tensor:
        return snapshot[self._first_word :]

    def set_flags(self, indices: list[int]) -> None:
        """Set the flags of these tensors, and no others."""
        if indices != self._flagged:
            self._flagged = indices
            flags = torch.zeros(len(self.views), dtype=torch.uint8, device="cpu")
            flags[indices] = 1
            upload(self.flags_of(self.flat), flags)

    def merge(self, snapshot: torch.Tensor, earlier: torch.Tensor | None) -> None:
        """Replace the staged values with those that `snapshot` contains.

        If `earlier` is given, a tensor whose staged value differs from the one there is left alone.
        The tensors are selected with a mask on the device. Reading the flags on the host would make
        the host wait for the device.
        """
        is_taken = self.flags_of(snapshot) == 1
        if earlier is not None:
            # Count each tensor's changed words, without a loop. Suppose that two tensors have 2 and
            # 4 words, and that the changed ones are [0, 0, 1, 0, 1, 0]. The running count is then
            # [0, 0, 1, 1, 2, 2]. At the tensors' last words it is [0, 2]. The increase from one
            # last word to the next is the number of changed words in a tensor.
            running_count = (self.words != self.words_of(earlier)).cumsum(0)
            last_words = self._word_counts.cumsum(0) - 1
            at_last_words = running_count[last_words]
            changed_per_tensor = at_last_words.diff(prepend=at_last_words.new_zeros(1))
            is_taken &= changed_per_tensor == 0
        takes_word = is_taken.repeat_interleave(self._word_counts, output_size=len(self.words))
        torch.where(takes_word, self.words_of(snapshot), self.words, out=self.words)


class Broadcast:
    """Broadcasts one member's snapshot to all members. It is a Reduction of reduction_log.py.

    The broadcast is implemented as an allreduce with SUM, to which all but the source contribute
    zeros. Suppose that no member considers itself the source, or that two do. Then the sum is
    useless, but its flags are 0 or 2. `ModuleBuffers.write` writes only tensors whose flag is 1.
    """

    def __init__(
        self,
        own: torch.Tensor,
        is_source: Callable[[Quorum], bool],
        receive: Callable[[torch.Tensor], object],
        what: str = "a module's values",
    ) -> None:
        """`own` is this member's snapshot. `receive` is called with the source's, once it is final.

        `what` names the operation. Members compare the name to check that all issue the same one.
        """
        self._what = what
        self._own = own
        self._is_source = is_source
        self._receive = receive
        self._sum = own

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        # The tensor is new each time, since an abandoned operation may still write to the old one.
        self._sum = self._own.clone() if self._is_source(quorum) else torch.zeros_like(self._own)
        return group.allreduce(self._sum, ReduceOp.SUM, self._what)

    def result(self) -> torch.Tensor:
        return self._sum

    def buffer_to_overwrite(self) -> torch.Tensor:
        self._sum = torch.zeros_like(self._own)
        return self._sum

    def hand_over(self) -> None:
        self._receive(self._sum)

    def release(self) -> None:
        """Free the snapshots. Otherwise a step would hold a pair for each of its forward passes."""
        self._own = self._own.new_empty(0)
        self._sum = self._own

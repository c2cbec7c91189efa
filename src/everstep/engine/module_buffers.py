"""Copies a module's buffers into one flat tensor and back, and broadcasts that to other members.

shared_buffers.py decides when that happens. Nothing here makes the host wait for a device.
"""

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.collectives.torch_private import copy_each
from everstep.core.types import Quorum
from everstep.engine.buckets import local_part
from everstep.engine.upload import upload
from everstep.errors import ConfigError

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

    A *snapshot* is a flat tensor of their bytes, so any dtype will do. It begins with one flag per
    tensor, which is 1 if the snapshot contains that tensor. A tensor whose shape or dtype has
    changed since this object was made, such as a cache that grows, is left out and never written.
    """

    def __init__(self, places: Iterable[Place]) -> None:
        self.places = list(places)
        # `local_part` returns this rank's part of a DTensor, and a plain tensor as it is.
        values = [local_part(getattr(place.owner, place.attribute).data) for place in self.places]
        self._layout = [(value.shape, value.dtype) for value in values]
        self._device = values[0].device if values else torch.device("cpu")
        # The staging area is allocated only when it is needed, since it is as large as the tensors.
        self._staging: _Staging | None = None

    def __len__(self) -> int:
        return len(self.places)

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

        `unless_changed_since` is an earlier snapshot. Tensors that differ from it are skipped, too.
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
            # All of `tensors` are written. Those that must not change get their own values back.
            staging = self._stage(tensors)
            staging.merge(snapshot, unless_changed_since)
        copy_each(list(tensors.values()), [staging.views[index] for index in tensors])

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

    def _stage(self, tensors: dict[int, torch.Tensor]) -> "_Staging":
        """Return the staging area, with the values of these tensors in it."""
        if self._staging is None:
            with torch.inference_mode(mode=False):
                self._staging = _Staging(self._layout, self._device)
        if tensors:
            copy_each([self._staging.views[index] for index in tensors], list(tensors.values()))
        return self._staging

    # ---- part of the live state, so that a joiner with other buffer sizes gets a ConfigError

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


class _Staging:
    """A flat tensor that is laid out as a snapshot is, with a view for each tensor."""

    def __init__(self, layout: list[tuple[torch.Size, torch.dtype]], device: torch.device) -> None:
        # The flags come first, one byte for each tensor. Each size is rounded up to the alignment.
        # `starts` ends with an extra entry: the total number of bytes.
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
        """Copy in the tensors that `snapshot` contains, except any that differ from `earlier`.

        They are selected with a mask on the device. Reading the flags on the host would make the
        host wait for the device.
        """
        is_taken = self.flags_of(snapshot) == 1
        if earlier is not None:
            # Take a running count of the changed words, and read it at each tensor's last word.
            running_count = (self.words != self.words_of(earlier)).cumsum(0)
            last_words = self._word_counts.cumsum(0) - 1
            totals = running_count[last_words]
            changed_per_tensor = totals.diff(prepend=totals.new_zeros(1))
            is_taken &= changed_per_tensor == 0
        takes_word = is_taken.repeat_interleave(self._word_counts, output_size=len(self.words))
        torch.where(takes_word, self.words_of(snapshot), self.words, out=self.words)


class Broadcast:
    """Broadcasts one member's snapshot to all members. It is a Reduction of journal.py.

    The broadcast is implemented as an allreduce with SUM, to which all but the source contribute
    zeros. If no member considers itself the source, or more than one does, then the snapshot's
    flags do not add up to 1, and `ModuleBuffers.write` writes nothing.
    """

    def __init__(
        self,
        own: torch.Tensor,
        is_source: Callable[[Quorum], bool],
        receive: Callable[[torch.Tensor], object],
        what: str = "a module's values",
    ) -> None:
        """`receive` is called with the source's snapshot, once that is final.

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

    def clear(self) -> torch.Tensor:
        self._sum = torch.zeros_like(self._own)
        return self._sum

    def hand_over(self) -> None:
        self._receive(self._sum)

    def release(self) -> None:
        """Free the snapshots. Otherwise a step would hold a pair for each of its forward passes."""
        self._own = self._own.new_empty(0)
        self._sum = self._own

"""Keeps a module's buffers, such as BatchNorm's statistics, equal to the first member's."""

import itertools
from collections.abc import Sequence

import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.collectives.torch_private import copy_each
from everstep.core.types import Quorum
from everstep.engine.buckets import local_part
from everstep.engine.upload import upload
from everstep.errors import ConfigError

# The widest dtype, complex128, has so many bytes.
_ALIGNMENT = 16


class ModuleBuffers:
    """A Reduction that is issued once in each step, and takes effect when the step commits.

    Buffers travel as bytes, so any dtype will do. The first member brings its values, and the
    others add zeros. A buffer whose shape has changed since the module was wrapped, such as a cache
    that grows, stays each member's own. So do those that torch's DDP is told to ignore.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        ignored = set(getattr(module, "_ddp_params_and_buffers_to_ignore", ()))
        ignored &= dict(module.named_buffers()).keys()
        # Each buffer has its full name, and the module and attribute at which it is found.
        self._names: list[str] = []
        self._owners: list[tuple[torch.nn.Module, str]] = []
        for path, owner in module.named_modules():
            for attribute, value in self._of(owner):
                name = f"{path}.{attribute}".lstrip(".")
                if value.numel() and name not in ignored:
                    self._names.append(name)
                    self._owners.append((owner, attribute))
        values = [local_part(getattr(owner, name).detach()) for owner, name in self._owners]
        self._layout = [(value.shape, value.dtype) for value in values]
        self._device = values[0].device if values else torch.device("cpu")
        # These hold the values before the step at hand, and the first member's after it.
        self._committed = _Values(self._layout, self._device)
        self._firsts = _Values(self._layout, self._device)
        self._work: Work | None = None

    def _of(self, owner: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
        return list(owner.named_buffers(recurse=False))

    def __len__(self) -> int:
        return len(self._owners)

    def _now(self) -> list[torch.Tensor | None]:
        """Return the buffers. They are looked up each time, since modules may replace them."""
        values = [getattr(owner, name, None) for owner, name in self._owners]
        return [None if value is None else local_part(value.detach()) for value in values]

    def unchanged(self) -> list[torch.Tensor | None]:
        """Return the buffers, with None for each whose shape or dtype is no longer the first."""
        return [
            buffer if buffer is not None and (buffer.shape, buffer.dtype) == first else None
            for buffer, first in zip(self._now(), self._layout, strict=True)
        ]

    def remember(self) -> None:
        """Keep the values that the buffers have now, so that an aborted step returns to them."""
        if self._owners:
            self._committed.keep(self._now())

    def step_decided(self, is_committed: bool) -> None:
        if self._owners and is_committed:
            self._take_firsts()
        elif self._owners:
            self._committed.write_to(self._now())

    def _take_firsts(self) -> None:
        """Give the buffers the first member's values, except those for which it had none."""
        buffers = self._now()
        if self._device.type == "cpu":
            self._firsts.read_flags()
            self._firsts.write_to(buffers)
            return
        # To read its flags the host would wait for the device. So the device chooses.
        self._committed.keep(buffers)
        self._committed.take_over(self._firsts)
        self._committed.write_to(buffers)

    # ---- part of the live state, so that a joiner whose buffers have other sizes is told

    def state_dict(self) -> dict[str, object]:
        """Return the dtype and shape that each buffer had when the module was wrapped."""
        return {
            name: f"{str(dtype).removeprefix('torch.')} {list(shape)}"
            for name, (shape, dtype) in zip(self._names, self._layout, strict=True)
        }

    def load_state_dict(self, theirs: dict[str, object]) -> None:
        own = self.state_dict()
        for name in (*own, *theirs):
            if own.get(name) != theirs.get(name):
                raise ConfigError(
                    f"the buffer {name!r} is {own.get(name, 'missing')} in this replica group, and "
                    f"{theirs.get(name, 'missing')} in the others: build the model alike in "
                    "every group"
                )

    # ---- the Reduction

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:  # noqa: ARG002
        # Something may still write to a tensor whose operation is not known to have ended.
        if self._work is None or not self._work.is_completed():
            self.clear()
        if group.rank == 0:
            self._firsts.keep(self._now())
        else:
            self._firsts.flat.zero_()
        self._work = group.allreduce(self._firsts.flat, ReduceOp.SUM)
        return self._work

    def result(self) -> torch.Tensor:
        return self._firsts.flat

    def clear(self) -> torch.Tensor:
        self._work = None
        self._firsts = _Values(self._layout, self._device)
        return self._firsts.flat

    def hand_over(self) -> None:
        """Do nothing yet. `step_decided` writes the result to the buffers."""

    def release(self) -> None:
        """Keep the result: `step_decided` still reads it, and the next step uses its memory."""


class InitialValues(ModuleBuffers):
    """Gives a module that is wrapped while the job runs the first member's weights, at once.

    Modules that are there when the job begins, or when a group joins, get them with the live state.
    """

    def _of(self, owner: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
        return [*owner.named_parameters(recurse=False), *super()._of(owner)]

    def hand_over(self) -> None:
        self._firsts.read_flags()
        self._firsts.write_to(self._now())


class _Values:
    """A copy of the buffers in one flat tensor. It begins with a flag for each that is there."""

    def __init__(
        self, layout: Sequence[tuple[torch.Size, torch.dtype]], device: torch.device
    ) -> None:
        sizes = [len(layout), *(shape.numel() * dtype.itemsize for shape, dtype in layout)]
        starts = [0]
        for size in sizes:
            starts.append(starts[-1] + -(-size // _ALIGNMENT) * _ALIGNMENT)
        self.flat = torch.zeros(starts[-1] // 8, dtype=torch.int64, device=device)
        as_bytes = self.flat.view(torch.uint8)
        self._flags = as_bytes[: len(layout)]
        # The host's copy of the flags. After a reduction it is out of date, until `read_flags`.
        self._is_there = [False] * len(layout)
        self._words = self.flat[starts[1] // 8 :]
        counts = [(end - start) // 8 for start, end in itertools.pairwise(starts[1:])]
        self._words_of_each = torch.empty(len(layout), dtype=torch.int64, device=device)
        upload(self._words_of_each, torch.tensor(counts, dtype=torch.int64, device="cpu"))
        self._views = [
            as_bytes[start : start + size].view(dtype).view(shape)
            for start, size, (shape, dtype) in zip(starts[1:], sizes[1:], layout, strict=False)
        ]

    def keep(self, buffers: Sequence[torch.Tensor | None]) -> None:
        there = self._fitting(buffers)
        self._is_there = [index in there for index in range(len(buffers))]
        upload(self._flags, torch.tensor(self._is_there, device="cpu"))
        copy_each([self._views[i] for i in there], [buffer.detach() for buffer in there.values()])

    def read_flags(self) -> None:
        """Find out which values a reduction has brought. The host waits for the device."""
        self._is_there = [bool(flag) for flag in self._flags.tolist()]

    def take_over(self, other: "_Values") -> None:
        """Replace the values that `other` has, too. Its flags are read on the device alone."""
        has_word = other._flags.bool().repeat_interleave(
            self._words_of_each, output_size=len(self._words)
        )
        torch.where(has_word, other._words, self._words, out=self._words)

    def write_to(self, buffers: Sequence[torch.Tensor | None]) -> None:
        """Copy the values that are there into the buffers.

        Writing to `.data` keeps a graph valid that the script has retained for another backward
        pass.
        """
        there = {i: buffer for i, buffer in self._fitting(buffers).items() if self._is_there[i]}
        copy_each([buffer.data for buffer in there.values()], [self._views[i] for i in there])

    def _fitting(self, buffers: Sequence[torch.Tensor | None]) -> dict[int, torch.Tensor]:
        """Return the buffers that still have their first shape and dtype, by their places."""
        return {
            place: buffer
            for place, (buffer, view) in enumerate(zip(buffers, self._views, strict=True))
            if buffer is not None and buffer.shape == view.shape and buffer.dtype == view.dtype
        }

"""The module's buffers (BatchNorm's statistics, masks, tables): every member takes over the first one's."""

from collections.abc import Sequence

import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.collectives.torch_private import copy_each
from everstep.core.types import Quorum
from everstep.errors import ConfigError
from everstep.train.buckets import local_part

_ALIGNMENT = 16  # bytes of the widest dtype, complex128


class ModuleBuffers:
    """A Reduction (collectives/step_journal.py), issued once a step; its result takes effect when the step commits.

    Buffers travel as bytes, so any dtype will do: the first member's, to which the others add zeros. One whose shape
    has changed since the module was wrapped, such as a cache that grows, stays each member's own. So do those that
    torch's DistributedDataParallel is told to ignore.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        ignored = {*getattr(module, "_ddp_params_and_buffers_to_ignore", ())} & dict(
            module.named_buffers()
        ).keys()
        found = [
            (f"{path}.{name}".lstrip("."), owner, name)
            for path, owner in module.named_modules()
            for name, value in self._of(owner)
            if value.numel() and f"{path}.{name}".lstrip(".") not in ignored
        ]
        self._names = [path for path, _, _ in found]
        self._owners = [(owner, name) for _, owner, name in found]
        values = [local_part(getattr(owner, name).detach()) for owner, name in self._owners]
        self._layout = [(value.shape, value.dtype) for value in values]
        self._device = values[0].device if values else torch.device("cpu")
        self._committed = _Values(self._layout, self._device)
        self._firsts = _Values(self._layout, self._device)
        self._work: Work | None = None

    def _of(self, owner: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
        return list(owner.named_buffers(recurse=False))

    def __len__(self) -> int:
        return len(self._owners)

    def _now(self) -> list[torch.Tensor | None]:
        """Looked up anew: modules replace their buffers at times."""
        values = [getattr(owner, name, None) for owner, name in self._owners]
        return [None if value is None else local_part(value.detach()) for value in values]

    def unchanged(self) -> list[torch.Tensor | None]:
        """Return the buffers, with None for each whose shape or dtype is no longer the first."""
        return [
            buffer if buffer is not None and (buffer.shape, buffer.dtype) == first else None
            for buffer, first in zip(self._now(), self._layout, strict=True)
        ]

    def remember(self) -> None:
        """These values are what every member has; an aborted step returns to them."""
        if self._owners:
            self._committed.keep(self._now())

    def step_decided(self, is_committed: bool) -> None:
        if self._owners:
            (self._firsts if is_committed else self._committed).write_to(self._now())

    # ---- part of the live state, so that a joiner whose buffers have other sizes is told

    def state_dict(self) -> dict[str, object]:
        """What each was when the module was wrapped."""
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
                    f"{theirs.get(name, 'missing')} in the others: build the model alike in every group"
                )

    # ---- the Reduction

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:  # noqa: ARG002
        # somebody else's, or given up: it may be written to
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
        """Not yet: see `step_decided`."""

    def release(self) -> None:
        """`step_decided` may still read it; the next step's `issue` uses it again."""


class InitialValues(ModuleBuffers):
    """Of a module that is wrapped while the job runs: its parameters too, and in effect at once.

    Whatever is there when the job begins, or when a group joins, comes with the live state.
    """

    def _of(self, owner: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
        return [*owner.named_parameters(recurse=False), *super()._of(owner)]

    def hand_over(self) -> None:
        self._firsts.write_to(self._now())


class _Values:
    """A copy of the buffers in one flat tensor, after a byte for each that says whether it is there."""

    def __init__(
        self, layout: Sequence[tuple[torch.Size, torch.dtype]], device: torch.device
    ) -> None:
        sizes = [len(layout), *(shape.numel() * dtype.itemsize for shape, dtype in layout)]
        starts = [0]
        for size in sizes:
            starts.append(starts[-1] + -(-size // _ALIGNMENT) * _ALIGNMENT)
        self.flat = torch.zeros(starts[-1] // 8, dtype=torch.int64, device=device)
        as_bytes = self.flat.view(torch.uint8)
        self._is_there = as_bytes[: len(layout)]
        self._views = [
            as_bytes[start : start + size].view(dtype).view(shape)
            for start, size, (shape, dtype) in zip(starts[1:], sizes[1:], layout, strict=False)
        ]

    def keep(self, buffers: Sequence[torch.Tensor | None]) -> None:
        there = self._fitting(buffers)
        is_there = [False] * len(buffers)
        for index in there:
            is_there[index] = True
        self._is_there.copy_(torch.tensor(is_there, device="cpu"))
        copy_each([self._views[i] for i in there], [buffer.detach() for buffer in there.values()])

    def write_to(self, buffers: Sequence[torch.Tensor | None]) -> None:
        """By way of `.data`: a graph that is kept for another backward pass stays valid."""
        is_there = self._is_there.tolist()
        there = {i: buffer for i, buffer in self._fitting(buffers).items() if is_there[i]}
        copy_each([buffer.data for buffer in there.values()], [self._views[i] for i in there])

    def _fitting(self, buffers: Sequence[torch.Tensor | None]) -> dict[int, torch.Tensor]:
        """Those that have the shape for which there is room, by their place."""
        return {
            place: buffer
            for place, (buffer, view) in enumerate(zip(buffers, self._views, strict=True))
            if buffer is not None and buffer.shape == view.shape and buffer.dtype == view.dtype
        }

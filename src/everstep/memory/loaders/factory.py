"""Picks the reader for a loader that is passed to `memory.enumerate()` or `memory.iter()`.

A *reader* iterates once over the loader, and can return to a checkpoint's batch after a restart.
Depending on the loader, it skips indices (MapReader), loads a `state_dict()` (StatefulReader), or
reads and discards batches (LoaderReader).
"""

import weakref
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from everstep.memory.loaders.context import Context, Seek
from everstep.memory.loaders.libraries import is_mosaic_loader, is_prepared
from everstep.memory.loaders.loader_copy import LoaderCopy
from everstep.memory.loaders.map_reader import MapReader
from everstep.memory.loaders.prepared_reader import PreparedReader
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.stateful_reader import MosaicReader, StatefulReader
from everstep.memory.loaders.torchdata_reader import TorchdataReader, only_counts
from everstep.memory.loaders.worker_seeds import WorkerSeeds
from everstep.memory.loaders.worker_stream_reader import ReportingLoader, WorkerStreamReader
from everstep.memory.loaders.wrapper_reader import WrapperReader, held_by
from everstep.memory.nodes.agent_client import AgentClient
from everstep.signatures import signature_of
from everstep.state.datasets_nodes import is_hugging_face_stream, stream_of
from everstep.state.objects import Objects
from everstep.state.stateful import has_state_dict
from everstep.state.stream_buffers import are_buffers_followed, follow_buffers
from everstep.torch_private.loaders import is_plain_map_loader, why_not_plain


class Readers:
    """Makes the readers of one checkpointer, and keeps their persistent workers between passes."""

    def __init__(self, objects: Objects, agent: AgentClient) -> None:
        self.context = Context(objects, agent)
        self._persistent: weakref.WeakKeyDictionary[Any, LoaderCopy] = weakref.WeakKeyDictionary()
        self._reporting: weakref.WeakKeyDictionary[Any, ReportingLoader] = (
            weakref.WeakKeyDictionary()
        )
        self.seeds = WorkerSeeds(self._persistent)

    def reader_of(self, loader: Any, seek: Seek | str = Seek.AUTO) -> LoaderReader:
        """Return a reader for one pass. Raises ConfigError for an unknown `seek`."""
        mode = Seek.parse(seek)
        if mode is Seek.REWIND:
            reader = self.reader_of(loader)
            reader.may_rewind = True
            return reader
        context = self.context
        if is_prepared(loader):
            # This is the wrapper that accelerate's `prepare()` returns.
            return PreparedReader(loader, context, self.reader_of(loader.base_dataloader, mode))
        if is_plain_map_loader(loader) and not has_state_dict(loader):
            return MapReader(loader, context, mode, self._persistent)
        # With `seek="none"` the script positions the loader itself, so no state is loaded.
        if mode is Seek.NONE:
            return LoaderReader(loader, context, mode)
        if (held := held_by(loader)) is not None:
            inner = self.reader_of(held.loader, mode)
            # A loader whose state is among the objects is positioned by their load.
            if {*map(id, inner.sources)}.isdisjoint(map(id, context.objects.by_name.values())):
                wrapper = WrapperReader(loader, context, inner, self.reader_of)
                held.replace(wrapper.proxy)
                return wrapper
        if mode is not Seek.COUNT:
            follow_buffers(loader)
            if are_buffers_followed(stream_of(loader)) and _has_plain_workers(loader):
                return WorkerStreamReader(loader, context, mode, self._reporting)
        if only_counts(loader):
            # This is a StatefulDataLoader whose state is only a count of batches.
            return TorchdataReader(loader, context, mode)
        if is_mosaic_loader(loader):
            return MosaicReader(loader, context, mode, loader)
        if _has_state(loader):
            return StatefulReader(loader, context, mode, loader)
        if _streams_without_workers(loader) and _has_state(loader.dataset):
            # An unknown stream might apply a loaded state to all its later passes too. So its state
            # is used only if the user has asked for that.
            is_passed = any(it is loader.dataset for it in context.objects.by_name.values())
            if is_passed or mode is Seek.STATE or is_hugging_face_stream(loader.dataset):
                return StatefulReader(loader, context, mode, loader.dataset)
        return LoaderReader(loader, context, mode)

    def close(self) -> None:
        """Let the persistent workers end."""
        self._persistent.clear()
        self._reporting.clear()


def _has_plain_workers(loader: Any) -> bool:
    is_plain = isinstance(loader, DataLoader) and why_not_plain(loader) is None
    return is_plain and loader.num_workers > 0 and not has_state_dict(loader)


def _streams_without_workers(loader: Any) -> bool:
    is_plain = type(loader) is DataLoader
    return is_plain and isinstance(loader.dataset, IterableDataset) and not loader.num_workers


def _has_state(it: Any) -> bool:
    """Return whether it has a `state_dict()` without arguments, unlike Mosaic's dataset."""
    if not has_state_dict(it):
        return False
    try:
        signature_of(it.state_dict).bind()
    except TypeError:
        return False
    except ValueError:
        # A method that is written in C has no signature.
        pass
    return True

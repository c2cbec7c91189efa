"""Tells whether a new DataLoader with the same settings would yield the same batches.

`memory.enumerate(loader)` asks this to choose how to restore the loader's position after a restart.

The private names are `_get_iterator`, which a subclass may override, and `_iterator`, which holds
the persistent workers once they run. `_BaseDataLoaderIter` is the class of a loader's iterators.
Its `_num_yielded`, `_index_sampler` and `_dataset_fetcher` tell how far it has come, and in what.
"""

from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

LoaderIterator = _BaseDataLoaderIter

_USE_PLAIN_CLASS = (
    "Use torch's own DataLoader. If the subclass only repeats the data, write "
    "memory.iter(loader, repeat=True) instead"
)
_DO_NOT_ITERATE = "Do not iterate over it before the training loop"


class Progress(NamedTuple):
    """How far a loader's iterator has come."""

    batches: int
    sampler: object
    # This is the iterator of a stream that is read without workers, or else None.
    stream: object


def progress_of(iterator: LoaderIterator) -> Progress:
    # A subclass may have skipped the constructor.
    fields = vars(iterator)
    sampler = fields.get("_index_sampler")
    return Progress(
        fields.get("_num_yielded", 0),
        sampler.sampler if type(sampler) is BatchSampler else sampler,
        getattr(fields.get("_dataset_fetcher"), "dataset_iter", None),
    )


def is_plain_map_loader(loader: object) -> bool:
    """Return whether this is torch's own way of loading a map-style dataset, in order."""
    return (
        isinstance(loader, DataLoader)
        and not isinstance(loader.dataset, IterableDataset)
        and why_not_plain(loader) is None
    )


def why_not_plain(loader: DataLoader[Any]) -> tuple[str, str] | None:
    """Return why a copy of this loader might yield other batches, and the remedy, or None."""
    kind = type(loader)
    for name in ("__iter__", "_get_iterator"):
        if getattr(kind, name) is not getattr(DataLoader, name):
            return f"{kind.__name__} overrides DataLoader's {name}()", _USE_PLAIN_CLASS
    if not loader.in_order:
        return "the DataLoader has in_order=False", "Remove that argument"
    if loader._iterator is not None:
        return "the DataLoader's persistent workers had already started", _DO_NOT_ITERATE
    return None

"""Tells whether a new DataLoader with the same settings would yield the same batches.

`memory.enumerate(loader)` asks this to choose how to restore the loader's position after a restart.

The private names are `_get_iterator`, which a subclass may override, and `_iterator`, which holds
the persistent workers once they run. `_BaseDataLoaderIter` is the class of a loader's iterators.
"""

from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

LoaderIterator = _BaseDataLoaderIter


def is_plain_map_loader(loader: object) -> bool:
    """Return whether this is torch's own way of loading a map-style dataset, in order."""
    return (
        isinstance(loader, DataLoader)
        and type(loader).__iter__ is DataLoader.__iter__
        and type(loader)._get_iterator is DataLoader._get_iterator
        and not isinstance(loader.dataset, IterableDataset)
        and loader.in_order
        and loader._iterator is None
    )

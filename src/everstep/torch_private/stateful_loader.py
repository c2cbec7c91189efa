"""Positions torchdata's StatefulDataLoader where its `state_dict()` is not enough.

`memory.enumerate(loader)` needs this to continue at the right batch after a restart.

The private names are the loader's `_iterator` and `_initial_iter_for_state_dict`, and its
iterator's `_sampler_iter`, `_sampler_iter_yielded` and `_num_yielded`. The keys of its state are
undocumented too.
"""

import collections
import itertools
from typing import Any


def is_torchdata_loader(loader: object) -> bool:
    """Return whether this is a StatefulDataLoader that iterates and saves in torchdata's way."""
    methods = (getattr(type(loader), name, None) for name in ("__iter__", "state_dict"))
    is_unchanged = all(getattr(it, "__module__", "").startswith("torchdata.") for it in methods)
    return is_unchanged and hasattr(loader, "_initial_iter_for_state_dict")


def has_waiting_iterator(loader: Any) -> bool:
    """Return whether `state_dict()` has created the iterator that the next `iter()` returns."""
    return bool(loader._initial_iter_for_state_dict)


def has_workers_at_start(loader: Any) -> bool:
    """Return whether `state_dict()` has started workers, and no state has been loaded into them."""
    has_workers = loader.num_workers > 0 and has_waiting_iterator(loader)
    return has_workers and not loader._iterator._num_yielded


def has_begun_a_pass(loader: Any) -> bool:
    """Return whether the loader keeps an earlier pass's iterator, as torch's own may too."""
    is_waiting = is_torchdata_loader(loader) and has_waiting_iterator(loader)
    return getattr(loader, "_iterator", None) is not None and not is_waiting


def has_stateless_iterator(state: Any) -> bool:
    """Return whether this loader state shows that the dataset's iterator saves no state."""
    by_worker = state.get("_snapshot", {}).get("_worker_snapshots") or {"main": state}
    fetcher = (next(iter(by_worker.values())) or {}).get("fetcher_state") or {}
    return fetcher.get("dataset_iter_state", True) is None


def prefetched_count(iterator: Any) -> int:
    """Return how many batches the workers were asked for and have not delivered."""
    return int(iterator._sampler_iter_yielded - iterator._num_yielded)


def upcoming_indices(iterator: Any, offset: int) -> list[Any]:
    """Return the sampler's item `offset` places ahead, as a list that is empty past the end."""
    upcoming = list(itertools.islice(iterator._sampler_iter, offset + 1))
    iterator._sampler_iter = itertools.chain(upcoming, iterator._sampler_iter)
    return upcoming[offset:]


def skip_indices(iterator: Any, count: int) -> None:
    """Skip the sampler's next batches. The loader's state counts them as read."""
    collections.deque(itertools.islice(iterator._sampler_iter, count), maxlen=0)
    iterator._sampler_iter_yielded += count
    iterator._num_yielded += count

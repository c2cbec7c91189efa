"""Walks through a stream of Hugging Face's `datasets`, which is a tree of *nodes*.

Its leaves read one file after another, and the nodes above them map, mix and shuffle. The library
has no public way to reach them, so this uses its private attributes. It does not import the library.
"""

import copy
import sys
from collections.abc import Callable
from typing import Any

SHUFFLE = "BufferShuffledExamplesIterable"
LIBRARY = "datasets.iterable_dataset"


def nodes_of(stream: object) -> list[Any]:
    """Return all nodes of a stream. Any other object has none."""
    nodes = [stream._ex_iterable] if hasattr(stream, "_ex_iterable") else []
    # The loop also visits what it appends.
    for node in nodes:
        nodes += getattr(node, "ex_iterables", ())
        if hasattr(node, "ex_iterable"):
            nodes.append(node.ex_iterable)
    return nodes


def is_node_of(node: object, kind: str) -> bool:
    """Return whether the node has exactly the library's class of this name."""
    return type(node) is getattr(sys.modules.get(LIBRARY), kind, None)


def is_shuffled(stream: object) -> bool:
    """Return whether the stream has a shuffle buffer, which the library's state lacks."""
    shuffle = getattr(sys.modules.get(LIBRARY), SHUFFLE, ())
    return any(isinstance(node, shuffle) for node in nodes_of(stream))


def forget_loaded_state(stream: Any) -> None:
    """Make the stream's next pass begin at its start."""
    stream._starting_state_dict = None


def without_stale_workers(state: Any, epoch: int = 0) -> Any:
    """Return a state of torchdata's loader without its workers' streams from an earlier epoch.

    A worker reports such a stream until its first batch. From datasets 5.3 on, loading that would
    take all workers back to that epoch. The pass is in `epoch`, unless a worker names a later one.
    Any other state is returned as it is.
    """
    snapshot = state.get("_snapshot") if isinstance(state, dict) else None
    if not isinstance(snapshot, dict) or "_worker_snapshots" not in snapshot:
        return state
    workers = snapshot["_worker_snapshots"]
    epochs = {
        name: stream["epoch"]
        for name, worker in workers.items()
        if isinstance(stream := worker.get("dataset_state"), dict) and "examples_iterable" in stream
    }
    stale = (name for name, own in epochs.items() if own < max(epoch, *epochs.values()))
    begun_anew = {name: workers[name] | {"dataset_state": None} for name in stale}
    return state | {"_snapshot": snapshot | {"_worker_snapshots": workers | begun_anew}}


def replace_nodes(stream: Any, change: Callable[[Any], Any]) -> None:
    """Give the stream what `change` makes of a copy of each node. Other streams share the originals."""

    def changed(original: Any) -> Any:
        node = copy.copy(original)
        if hasattr(node, "ex_iterable"):
            node.ex_iterable = changed(node.ex_iterable)
        if hasattr(node, "ex_iterables"):
            node.ex_iterables = list(map(changed, node.ex_iterables))
        return change(node)

    if hasattr(stream, "_ex_iterable"):
        stream._ex_iterable = changed(stream._ex_iterable)

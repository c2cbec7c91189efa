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
# The entry "type" of a state begins with this word if stream_shuffle.py has put its progress there.
PROGRESS_LABEL = "everstep"
_KEYS_OF_STATE = {"examples_iterable", "epoch"}


def is_hugging_face_stream(dataset: object) -> bool:
    # `isinstance` would ask the object for its class, and accelerate's loaders name another.
    return issubclass(type(dataset), getattr(sys.modules.get(LIBRARY), "IterableDataset", ()))


def stream_of(loader: object) -> Any:
    """Return the stream that the loader is or reads from, or else None."""
    return next(filter(is_hugging_face_stream, (loader, getattr(loader, "dataset", None))), None)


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


def has_librarys_shuffle(stream: object) -> bool:
    """Return whether the stream has a shuffle that Everstep has not replaced by a resumable one."""
    return any(is_node_of(it, SHUFFLE) for it in nodes_of(stream))


def forget_loaded_state(stream: Any) -> None:
    """Make the stream's next pass begin at its start."""
    stream._starting_state_dict = None


def without_stale_streams(state: Any, epoch: int = 0) -> Any:
    """Return a loader's state in which no stream is in an earlier epoch than the pass.

    Until its first row, a stream reports the state of its previous pass. So does each worker's copy
    in torchdata's loader. From datasets 5.3 on, loading that takes the stream and all its copies
    back to that epoch. This replaces such a state, in place, by the start of the pass's epoch. That
    is `epoch`, unless a stream names a later one.
    """
    streams = _states_of_streams(state)
    epoch = max([epoch, *(it["epoch"] for it in streams)])
    for stream in streams:
        if stream["epoch"] < epoch:
            stream.update(examples_iterable={}, epoch=epoch)
    return state


def _states_of_streams(state: Any) -> list[dict[str, Any]]:
    """Return the state itself if it is a stream's, or the streams' states in torchdata's."""
    if not isinstance(state, dict):
        return []
    snapshot = state.get("_snapshot")
    workers = snapshot.get("_worker_snapshots", {}) if isinstance(snapshot, dict) else {}
    candidates = [state, *(it.get("dataset_state") for it in (state, *workers.values()))]
    return [it for it in candidates if isinstance(it, dict) and it.keys() >= _KEYS_OF_STATE]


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

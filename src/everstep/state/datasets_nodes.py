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

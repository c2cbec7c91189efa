"""Lets a shuffled stream of Hugging Face's `datasets` resume from a few buffers back.

The library's state lacks the shuffle buffer, so the stream would have to be read again from its
start. `follow_buffers` replaces its shuffles by those of stream_shuffle.py, which yield the same rows.
"""

import importlib
import json
from typing import Any

import torch

from everstep.state.datasets_nodes import (
    SHUFFLE,
    has_librarys_shuffle,
    is_node_of,
    is_shuffled,
    nodes_of,
    replace_nodes,
)

# The states of these nodes are known to be complete.
_KNOWN_NODES = (
    "ExamplesIterable",
    "ArrowExamplesIterable",
    "RebatchedArrowExamplesIterable",
    "SelectColumnsIterable",
    "StepExamplesIterable",
    "CyclingMultiSourcesExamplesIterable",
    "RandomlyCyclingMultiSourcesExamplesIterable",
    "VerticallyConcatenatedMultiSourcesExamplesIterable",
    "HorizontallyConcatenatedMultiSourcesExamplesIterable",
    "MappedExamplesIterable",
    "FilteredExamplesIterable",
    "InterleavedShardsExamplesIterable",
    "SkipExamplesIterable",
    "RepeatExamplesIterable",
    "TakeExamplesIterable",
    "FormattedExamplesIterable",
    SHUFFLE,
)
_LACKS_BUFFER = "the state of this shuffled Hugging Face stream lacks its shuffle buffer"
_IS_RANDOM = "the shuffled Hugging Face stream or the loader's workers draw random numbers"
_LOSE_BUFFER = 'Pass seek="state" to resume at once, which loses the samples in that buffer and may repeat others'
_ACCEPT_OTHERS = 'Pass seek="state" to resume at once with other random numbers'


def follow_buffers(stream: Any) -> bool:
    """Make the stream's shuffles resumable, if its structure is known. Return whether it changed."""
    if not has_librarys_shuffle(stream) or not _is_known(stream):
        return False
    shuffles = importlib.import_module("everstep.memory.loaders.stream_shuffle")
    flag = torch.zeros((), dtype=torch.bool, device="cpu").share_memory_()  # type: ignore[no-untyped-call]
    replace_nodes(
        stream, lambda it: shuffles.stream_shuffle(it, flag) if is_node_of(it, SHUFFLE) else it
    )
    return True


def are_buffers_followed(stream: Any) -> bool:
    """Return whether the stream is shuffled, and `follow_buffers` has replaced all its shuffles."""
    return is_shuffled(stream) and not has_librarys_shuffle(stream)


def why_incomplete(stream: Any) -> tuple[str, str] | None:
    """Return why the stream's state would not restore its shuffle buffer and the remedy, or None."""
    if not is_shuffled(stream):
        return None
    if not are_buffers_followed(stream):
        return _LACKS_BUFFER, _LOSE_BUFFER
    is_random = any(getattr(it, "are_rows_random", False) for it in nodes_of(stream))
    return (_IS_RANDOM, _ACCEPT_OTHERS) if is_random else None


def _is_known(stream: Any) -> bool:
    """Return whether all nodes are known, and their state has the form that stream_shuffle.py needs."""
    for node in nodes_of(stream):
        is_ours = hasattr(node, "are_rows_random")
        if not is_ours and not any(is_node_of(node, it) for it in _KNOWN_NODES):
            return False
    state = stream.state_dict()
    try:
        json.dumps(state)
    except TypeError:
        return False
    return isinstance(state.get("examples_iterable", {}).get("type"), str)

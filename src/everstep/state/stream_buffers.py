"""Lets a shuffled stream of Hugging Face's `datasets` resume from a few buffers back.

The library's state lacks the shuffle buffer, so the stream would have to be read again from its
start. `follow_buffers` replaces its shuffles by those of stream_shuffle.py, which yield the same rows.
"""

import importlib
import json
from typing import Any

import torch

from everstep.state.datasets_nodes import (
    PROGRESS_LABEL,
    SHUFFLE,
    has_librarys_shuffle,
    is_node_of,
    is_shuffled,
    nodes_of,
    replace_nodes,
    stream_of,
    without_stale_streams,
)
from everstep.state.nested import items_of, with_items
from everstep.torch_private.stateful_loader import (
    has_begun_a_pass,
    has_workers_at_start,
    is_torchdata_loader,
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


def follow_buffers(loader: Any) -> None:
    """Make the shuffles of the loader's stream resumable, if the stream's structure is known."""
    stream = stream_of(loader)
    # Workers that persist from the script's own pass keep their copies of the stream.
    has_own_workers = getattr(loader, "persistent_workers", False) and has_begun_a_pass(loader)
    if has_own_workers or not has_librarys_shuffle(stream) or not _is_known(stream):
        return
    shuffles = importlib.import_module("everstep.state.stream_shuffle")
    flag = torch.zeros((), dtype=torch.bool, device="cpu").share_memory_()  # type: ignore[no-untyped-call]
    replace_nodes(
        stream, lambda it: shuffles.stream_shuffle(it, flag) if is_node_of(it, SHUFFLE) else it
    )
    # Workers with a loaded position stay, since a stream reports it only after its first row.
    if is_torchdata_loader(loader) and has_workers_at_start(loader):
        _restart_workers(loader)


def are_buffers_followed(stream: Any) -> bool:
    """Return whether the stream is shuffled, and `follow_buffers` has replaced all its shuffles."""
    return is_shuffled(stream) and not has_librarys_shuffle(stream)


def has_buffers(state: object) -> bool:
    """Return whether a loader's state was taken from shuffles that `follow_buffers` has made."""
    items = items_of(state)
    has_progress = str(items.get("type")).startswith(f"{PROGRESS_LABEL} ")
    return has_progress or any(map(has_buffers, items.values()))


def without_buffers(state: Any) -> Any:
    """Return a copy of a loader's state that is the same with and without `follow_buffers`."""
    items = {key: without_buffers(item) for key, item in items_of(state).items()}
    if "type" in items:
        items["type"] = ""
    return with_items(state, items) if items else state


def _restart_workers(loader: Any) -> None:
    """Replace the workers that torchdata's `state_dict()` has started, and keep their seeds."""
    generator = loader.generator or torch.default_generator
    before = generator.get_state()
    loader.load_state_dict(without_stale_streams(loader.state_dict(), stream_of(loader).epoch))
    loader.state_dict()
    generator.set_state(before)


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

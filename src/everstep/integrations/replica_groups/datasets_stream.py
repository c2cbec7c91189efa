"""Copies a stream of Hugging Face's `datasets`, so that it resumes exactly and gets past bad files.

With replica groups, Hugging Face's Trainer reads its streaming dataset through such a copy.

A stream is a tree of *nodes*. Its leaves read one file after another, and the nodes above them map,
mix and shuffle. The library has no public way to skip a file in the middle of a pass, or to
resume a shuffle. So this file, datasets_map.py and datasets_shuffle.py use its private attributes.
They change only the copy, which yields what the script's stream yields. A stream that is built in
another way than they expect stays as it is.
"""

import copy
import functools
import importlib
import os
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

import msgspec
import torch
from torch.utils.data import get_worker_info

from everstep.replica_groups.data.read_errors import UnreadablePiece, is_transient_error, why_of

# A leaf has one of these functions. It is called for each file, and yields rows or tables.
_ROWS = "generate_examples_fn"
_TABLES = "generate_tables_fn"
_MAP = "MappedExamplesIterable"
_SHUFFLE = "BufferShuffledExamplesIterable"
_TEXT_CHARS_MAX = 300
_NOTE_BYTES = 4096


class Guard:
    """Raises a read error as an UnreadablePiece, or skips the data if the job has decided to.

    A *piece* is the rest of a file, or one sample. `lost_pieces` names those to skip, and `workers`
    is the DataLoader's `num_workers`.
    """

    def __init__(self, lost_pieces: Container[str], workers: int) -> None:
        self._lost_pieces = lost_pieces
        # Of a worker's exception, a DataLoader passes on only the text. So each worker also writes
        # it into its row of this shared tensor, as JSON that is padded with spaces.
        self._notes = torch.zeros(workers, _NOTE_BYTES, dtype=torch.uint8, device="cpu")
        if workers:
            self._notes.share_memory_()  # type: ignore[no-untyped-call]

    def read_file(
        self, generate: Callable[..., Any], are_tables: bool, /, **arguments: Any
    ) -> Iterator[Any]:
        rows = 0
        try:
            for key, item in generate(**arguments):
                rows += len(item) if are_tables else 1
                yield key, item
        except Exception as error:
            # The file's reader may raise anything.
            file = _name_in([it for it in arguments.values() if isinstance(it, list)])
            if not file:
                raise
            name = file[-_TEXT_CHARS_MAX:]
            self.fail(f"the rest of {name} after {rows} rows" if rows else name, error, file)

    def fail(self, piece: str, error: Exception, source: str = "") -> None:
        """Raise UnreadablePiece, unless the job has decided to skip this piece."""
        if piece in self._lost_pieces:
            return
        why = why_of(error)[:_TEXT_CHARS_MAX]
        is_transient = is_transient_error(error, source)
        worker = get_worker_info()
        if worker is not None:
            note = msgspec.json.encode([piece, why, is_transient]).ljust(_NOTE_BYTES)
            self._notes[worker.id] = torch.frombuffer(bytearray(note), dtype=torch.uint8)
        raise UnreadablePiece(piece, why, is_transient=is_transient) from error

    def failure_of_worker(self) -> UnreadablePiece | None:
        """Return the UnreadablePiece that one of the DataLoader's workers has raised, if any."""
        for note in self._notes:
            if note.all():
                piece, why, is_transient = msgspec.json.decode(bytes(note.tolist()))
                return UnreadablePiece(piece, why, is_transient=is_transient)
        return None


def _name_in(value: object) -> str:
    """Return the first path or number in the lists that tell a leaf which file to read."""
    if isinstance(value, str | os.PathLike):
        return str(value)
    if isinstance(value, int):
        return f"the stream's shard {value}"
    if isinstance(value, Mapping):
        return _name_in([*value.values()])
    if isinstance(value, list | tuple):
        return next(filter(None, map(_name_in, value)), "")
    return ""


def guarded(stream: Any, guard: Guard) -> Any:
    """Make a stream skip bad data through `guard`, and make its shuffles resumable.

    The stream is changed in place and returned, so pass an unread copy of the script's.
    """
    if hasattr(stream, "_ex_iterable"):
        stream._ex_iterable = _guarded_node(stream._ex_iterable, guard)
    return stream


def _guarded_node(given: Any, guard: Guard) -> Any:
    node = copy.copy(given)
    if hasattr(node, "ex_iterable"):
        node.ex_iterable = _guarded_node(node.ex_iterable, guard)
    if hasattr(node, "ex_iterables"):
        node.ex_iterables = [_guarded_node(child, guard) for child in node.ex_iterables]
    for name in (_ROWS, _TABLES):
        if hasattr(node, name):
            read = functools.partial(guard.read_file, getattr(node, name), name == _TABLES)
            setattr(node, name, read)
    # The two modules import `datasets`.
    if _is_a(node, _MAP):
        maps = importlib.import_module("everstep.integrations.replica_groups.datasets_map")
        return maps.guarded_map(node, guard.fail)
    if _is_a(node, _SHUFFLE):
        return importlib.import_module(
            "everstep.integrations.replica_groups.datasets_shuffle"
        ).resumable(node)
    return node


def is_shuffled(stream: Any) -> bool:
    """Return whether the script's stream has a shuffle buffer, which its own state lacks."""
    nodes: list[Any] = [getattr(stream, "_ex_iterable", None)]
    for node in nodes:
        nodes += getattr(node, "ex_iterables", ())
        if hasattr(node, "ex_iterable"):
            nodes.append(node.ex_iterable)
    return any(_is_a(node, _SHUFFLE) for node in nodes)


def _is_a(node: object, kind: str) -> bool:
    library = importlib.import_module("datasets.iterable_dataset")
    return type(node) is getattr(library, kind, None)

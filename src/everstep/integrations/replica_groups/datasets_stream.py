"""Copies a stream of Hugging Face's `datasets`, so that it resumes exactly and gets past bad files.

With replica groups, Hugging Face's Trainer reads its streaming dataset through such a copy.

A stream is a tree of *nodes* (state/datasets_nodes.py). The library has no public way to skip a
file in the middle of a pass. So this file and datasets_map.py use its private attributes.
They change only the copy, which yields what the script's stream yields. A stream that is built in
another way than they expect stays as it is.
"""

import functools
import importlib
import os
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

import msgspec
import torch
from torch.utils.data import get_worker_info

from everstep.replica_groups.data.read_errors import UnreadablePiece, is_transient_error, why_of
from everstep.state.datasets_nodes import SHUFFLE, is_node_of, replace_nodes

# A leaf has one of these functions. It is called for each file, and yields rows or tables.
_ROWS = "generate_examples_fn"
_TABLES = "generate_tables_fn"
_MAP = "MappedExamplesIterable"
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
    replace_nodes(stream, functools.partial(_guarded_node, guard))
    return stream


def _guarded_node(guard: Guard, node: Any) -> Any:
    for name in (_ROWS, _TABLES):
        if hasattr(node, name):
            read = functools.partial(guard.read_file, getattr(node, name), name == _TABLES)
            setattr(node, name, read)
    # The two modules import `datasets`.
    if is_node_of(node, _MAP):
        maps = importlib.import_module("everstep.integrations.replica_groups.datasets_map")
        return maps.guarded_map(node, guard.fail)
    if is_node_of(node, SHUFFLE):
        return importlib.import_module("everstep.state.datasets_shuffle").resumable(node)
    return node

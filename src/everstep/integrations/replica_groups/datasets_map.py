"""A `map()` for streams of `datasets` that can skip a sample for which its function raises.

Hugging Face's Trainer needs it with replica groups, where one bad sample would otherwise fail each
group that reads it. A *node* is one stage of the stream's pipeline, here the library's map stage.

Only datasets_stream.py imports this file, and only for a script that has imported `datasets`.
"""

import dataclasses
import importlib
import inspect
import zlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import msgspec

_LibraryMap: Any = importlib.import_module("datasets.iterable_dataset").MappedExamplesIterable

# A sample with this key is skipped.
_LOST = "===EVERSTEP LOST==="
_SHOWN_CHARS_MAX = 100

# This gets a sample's name and its error. It raises unless the job has decided to skip that sample.
Fail = Callable[[str, Exception], None]


def guarded_map(node: Any, fail: Fail) -> Any:
    """Make a copied node skip bad samples, unless its function takes more than plain samples."""
    is_of_tables = node.formatting is not None and node.formatting.is_table
    takes_more = node.batched and (node.input_columns is not None or node.with_indices)
    if is_of_tables or takes_more or inspect.iscoroutinefunction(node.function):
        return node
    function = _Function(node.function, node.remove_columns or (), fail)
    node.function = function.of_batch if node.batched else function.of_sample
    return _as_skipping_map(node)


@dataclasses.dataclass(frozen=True)
class _Function:
    """Wraps the script's map function, and reports each sample for which it raises to `fail`."""

    function: Callable[..., Any]
    removed_columns: Collection[str]
    fail: Fail

    def of_sample(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return self.function(*args, **kwargs)
        except Exception as error:
            # The script's function may raise anything.
            self.fail(_piece_of(args[0]), error)
            return {_LOST: True}

    def of_batch(self, batch: dict[str, Any], **kwargs: Any) -> Any:
        try:
            return self.function(batch, **kwargs)
        except Exception:
            # The script's function may raise anything. Find the samples for which it does.
            size = len(next(iter(batch.values())))
            are_lists = all(isinstance(column, list) for column in batch.values())
            good = [at for at in range(size) if not are_lists or self._passes(batch, at, kwargs)]
            # No single sample can be blamed, so there is nothing to skip.
            if len(good) == size:
                raise
        rest = {name: [column[at] for at in good] for name, column in batch.items()}
        # The library adds the batch's other columns to the result, and they must be as short.
        kept = {name: it for name, it in rest.items() if name not in self.removed_columns}
        return {**kept, **self.function(rest, **kwargs)} if good else rest

    def _passes(self, batch: dict[str, Any], at: int, kwargs: dict[str, Any]) -> bool:
        """Return whether the function accepts the batch's sample at index `at` by itself."""
        try:
            self.function({name: [column[at]] for name, column in batch.items()}, **kwargs)
        except Exception as error:
            # The script's function may raise anything.
            self.fail(_piece_of({name: column[at] for name, column in batch.items()}), error)
            return False
        return True


def _piece_of(sample: Any) -> str:
    """Name a sample by its plain values, since other objects print differently in each process."""
    content = msgspec.json.encode(sample, enc_hook=lambda it: type(it).__name__)
    shown = content.decode()[:_SHOWN_CHARS_MAX]
    return f"the sample {shown} (checksum {zlib.crc32(content):08x}) in map()"


class _SkippingMap(_LibraryMap):  # type: ignore[misc]
    def __iter__(self) -> Iterator[Any]:
        return (pair for pair in super().__iter__() if _LOST not in pair[1])

    # The library makes new nodes for each epoch and each worker.

    def shuffle_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return _as_skipping_map(super().shuffle_data_sources(*args, **kwargs))

    def shard_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return _as_skipping_map(super().shard_data_sources(*args, **kwargs))


def _as_skipping_map(node: Any) -> Any:
    node.__class__ = _SkippingMap
    return node

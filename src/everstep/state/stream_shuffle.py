"""The shuffle that stream_buffers.py puts into the script's own stream of `datasets`.

It resumes as datasets_shuffle.py does. But the script may save the stream's state in its own
checkpoints, and load it without Everstep. So the state keeps the library's form and meaning. What a
resume needs goes into the entry "type", a text that the library copies and never reads. The text has
a label, a checksum of the other entries, the count of rows, and the mark.

Importing this file imports `datasets`.
"""

import json
from collections.abc import Iterator
from typing import Any

import torch
import xxhash
from torch.utils.data import get_worker_info

from everstep.state.batch_checksum import checksum_of
from everstep.state.datasets_nodes import PROGRESS_LABEL
from everstep.state.datasets_shuffle import Marks, ResumableShuffle
from everstep.state.generators import cpu_generators, get_generator_state


class _RandomDraws:
    """Finds out whether the rows depend on global random numbers, which a resume would not repeat.

    It compares the generators once for each mark. In a worker that covers all the time between two
    marks. In the training process it covers only reads that fill the buffer.
    """

    def __init__(self, are_rows_random: torch.Tensor) -> None:
        self._are_rows_random = are_rows_random
        self._states: int | None = None
        self._is_due = False
        self._checks = 0
        self._changes = 0

    def note_mark(self) -> None:
        self._states = self._states or _checksum_of_generators()
        self._is_due = True

    def note_filled(self) -> None:
        if not self._is_due:
            return
        states = _checksum_of_generators()
        self._checks += 1
        self._changes += states != self._states
        self._states = None if get_worker_info() is None else states
        self._is_due = False
        # A rare draw comes from something else, such as the pause before a download's retry.
        self._are_rows_random.fill_(2 * self._changes >= self._checks)


class StreamShuffle(ResumableShuffle):
    """Has the library's order and the library's state, and resumes exactly from that state."""

    # This flag is in shared memory, so that a loader's workers can set it.
    are_rows_random: torch.Tensor

    def _like(self, shuffle: Any) -> StreamShuffle:
        return stream_shuffle(shuffle, self.are_rows_random)

    def _init_state_dict(self) -> dict[str, Any]:
        self._state_dict = dict(self.ex_iterable._init_state_dict())
        return self._state_dict

    def __iter__(self) -> Iterator[Any]:
        return self._with_state(self._rows)

    def _iter_arrow(self) -> Iterator[Any]:
        return self._with_state(self._tables)

    def _with_state(self, shuffled: Any) -> Iterator[Any]:
        """Yield what `shuffled` does with this pass's marks, and keep the state up to date."""
        source = self.ex_iterable
        state: dict[str, Any] = self._state_dict or self._init_state_dict()
        progress = _progress_in(state)
        if progress["mark"] is None and state != source.state_dict():
            # This state is the library's own, which continues with an empty buffer.
            source.load_state_dict(state)
        draws = _RandomDraws(self.are_rows_random)
        marks = Marks(source, progress, self.buffer_size, on_mark=draws.note_mark)
        rows_read = -1
        checksum = ""
        for item in shuffled(marks):
            if marks.rows_read != rows_read:
                rows_read = marks.rows_read
                draws.note_filled()
                state.update(source.state_dict())
                checksum = _checksum(state)
            state["type"] = f"{PROGRESS_LABEL} {checksum} {progress['emitted']} {progress['mark']}"
            yield item
        # The source's last position is the library's sign that no row is left.
        state.update(source.state_dict())


def stream_shuffle(shuffle: Any, are_rows_random: torch.Tensor) -> StreamShuffle:
    made = StreamShuffle(shuffle.ex_iterable, shuffle.buffer_size, shuffle.generator)
    made.are_rows_random = are_rows_random
    return made


def _progress_in(state: dict[str, Any]) -> dict[str, Any]:
    """Return the state that `Marks` takes. It is that of a new pass unless the text has one."""
    words = state["type"].split(" ", 3)
    # Without Everstep, the library advances the other entries and leaves the text as it was.
    if words[:2] != [PROGRESS_LABEL, _checksum(state)]:
        return {"emitted": 0, "mark": None}
    return {"emitted": int(words[2]), "mark": words[3]}


def _checksum_of_generators() -> int:
    return checksum_of([get_generator_state(it) for it in cpu_generators().values()])


def _checksum(state: dict[str, Any]) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(state | {"type": ""}, sort_keys=True).encode())

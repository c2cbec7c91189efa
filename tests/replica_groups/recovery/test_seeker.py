"""The seeker uses a loader's state only if the next batch proves that the position is right."""

import collections
import dataclasses
import os
import threading

import numpy as np
import pytest
import torch

from everstep.core.loop.position import LoaderState
from everstep.replica_groups.data.own_loader import OwnLoader
from everstep.state.batch_checksum import UNKNOWN, checksum_of
from everstep.state.packing import pack
from everstep.state.seeker import Bookmark, Seeker
from tests.replica_groups.generated_scripts.loaders import ShuffledStream

Pair = collections.namedtuple("Pair", "number array")


@dataclasses.dataclass(slots=True)
class Batch:
    number: object
    extra: object = None


READABLE = {
    "tensor": lambda number: Batch(torch.tensor(number)),
    "nested": lambda number: Pair(number, Batch(np.full(3, number), torch.float32)),
}
UNREADABLE = {
    "lock": lambda number: Batch(number, threading.Lock()),
    "closure": lambda number: Batch(number, lambda: number),
}


@pytest.mark.parametrize("saves_buffer", [True, False])
@pytest.mark.parametrize("reopens", [True, False])
@pytest.mark.parametrize("kind", READABLE | UNREADABLE)
def test_batches_of_a_custom_class_continue_where_they_stopped(kind, reopens, saves_buffer):
    def open_loader():
        batches = list(map((READABLE | UNREADABLE)[kind], range(40)))
        return ShuffledStream(batches, saves_buffer=saves_buffer)

    def rest_of(seeker):
        return [int(batch.number) for (batch,) in iter(seeker.read, [])]

    first, second = (Seeker(open_loader(), reopen=open_loader if reopens else None) for _ in "12")
    first.skip_to(10)
    first.read(takes_bookmark=True)
    assert second.go_to(first.bookmark)
    assert (second.bookmark is not None) == (saves_buffer and kind in READABLE)
    second.skip_to(11)
    assert rest_of(second) == rest_of(first)


class Endless:
    """Each pass takes the next 20 batches of one stream. Its state lacks those in its buffer."""

    def __init__(self, make_batch, buffered=0):
        self._buffered = buffered
        self._make_batch = make_batch
        self.position = 0
        self.loads = 0

    def __iter__(self):
        buffer = []
        for _ in range(20 - self.position % 20):
            self.position += 1
            self.loads += 1
            buffer.append(self.position - 1)
            if len(buffer) > self._buffered:
                yield self._make_batch(buffer.pop(0))

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.parametrize("kind", READABLE | UNREADABLE)
def test_a_bookmark_without_checksums_as_release_0_6_stored_it_leads_to_its_batch(kind):
    bookmark = Bookmark(15, pack({"position": 55}), UNKNOWN, UNKNOWN)
    seeker = Seeker(Endless((READABLE | UNREADABLE)[kind]))
    assert seeker.go_to(bookmark)
    seeker.skip_to(15)
    assert seeker.read()[0].number == 55
    assert seeker.bookmark == bookmark
    assert kind in UNREADABLE or seeker.loader.loads == 2


@pytest.mark.parametrize("checksums", [(UNKNOWN, UNKNOWN), (1, 2)])
@pytest.mark.parametrize(("position", "expected"), [(12, 10), (52, 52)])
def test_an_incomplete_state_is_loaded_only_if_reading_forward_leads_elsewhere(
    checksums, position, expected
):
    loader = OwnLoader(Endless(lambda number: Batch(number, os.urandom(8)), buffered=2))
    assert loader.seek(10, LoaderState(0, 10, pack({"position": position}), checksums))
    assert loader.read()[0].number == expected


def test_a_batch_that_refers_to_itself_has_no_checksum():
    batch = Batch(1)
    batch.extra = batch
    assert checksum_of([batch]) == UNKNOWN

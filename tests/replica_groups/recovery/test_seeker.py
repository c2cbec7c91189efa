"""The seeker uses a loader's state only if the next batch proves that the position is right."""

import collections
import dataclasses
import threading

import numpy as np
import pytest
import torch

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


def read_up_to(seeker, position):
    while seeker.position < position:
        seeker.read()


@pytest.mark.parametrize("saves_buffer", [True, False])
@pytest.mark.parametrize("kind", READABLE | UNREADABLE)
def test_batches_of_a_custom_class_continue_where_they_stopped(kind, saves_buffer):
    def open_loader():
        batches = list(map((READABLE | UNREADABLE)[kind], range(40)))
        return ShuffledStream(batches, saves_buffer=saves_buffer)

    def rest_of(seeker):
        return [int(batch.number) for (batch,) in iter(seeker.read, [])]

    first, second = (Seeker(open_loader, batches_per_read=1) for _ in "12")
    read_up_to(first, 10)
    first.read(takes_bookmark=True)
    second.go_to(first.bookmark)
    assert (second.bookmark is not None) == (saves_buffer and kind in READABLE)
    read_up_to(second, 11)
    assert rest_of(second) == rest_of(first)


class Counting:
    """Yields one batch for each number from its position on, and counts them."""

    def __init__(self, make_batch):
        self._make_batch = make_batch
        self.position = 0
        self.loads = 0

    def __iter__(self):
        while True:
            self.position += 1
            self.loads += 1
            yield self._make_batch(self.position - 1)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


@pytest.mark.parametrize("kind", READABLE | UNREADABLE)
def test_a_bookmark_without_checksums_as_release_0_6_stored_it_leads_to_its_batch(kind):
    bookmark = Bookmark(15, pack({"position": 15}), UNKNOWN)
    seeker = Seeker(lambda: Counting((READABLE | UNREADABLE)[kind]), batches_per_read=1)
    seeker.go_to(bookmark)
    read_up_to(seeker, 15)
    assert seeker.read()[0].number == 15
    assert (seeker.bookmark, seeker.loader.loads) == (
        (bookmark, 1) if kind in READABLE else (None, 16)
    )


def test_a_batch_that_refers_to_itself_has_no_checksum():
    batch = Batch(1)
    batch.extra = batch
    assert checksum_of([batch]) == UNKNOWN

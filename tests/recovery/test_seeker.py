"""The seeker uses a loader's state only if the next batch proves that the position is right."""

import collections
import dataclasses
import threading

import numpy as np
import pytest
import torch

from everstep.recovery.batch_checksum import UNKNOWN, checksum_of
from everstep.recovery.seeker import Seeker
from tests.generated.loaders import ShuffledStream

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
    assert second.position == (10 if saves_buffer and kind in READABLE else 0)
    second.skip_to(11)
    assert rest_of(second) == rest_of(first)


def test_a_batch_that_refers_to_itself_has_no_checksum():
    batch = Batch(1)
    batch.extra = batch
    assert checksum_of([batch]) == UNKNOWN

"""A restarted rank gets the samples that its first process would have got, also with augmentation."""

import copy
import functools
import itertools
import random
import time

import pytest
import torch

from everstep.errors import ConfigError
from everstep.replica_groups.data.own_loader import OwnLoader
from everstep.replica_groups.engine.loop.batch_loop import STATE_EVERY_BATCHES
from tests.replica_groups.generated_scripts.loaders import ShuffledStream

SAMPLES = 3 * STATE_EVERY_BATCHES
LATE = STATE_EVERY_BATCHES + 5

both_ways = pytest.mark.parametrize("prepares", [False, True], ids=["joins", "prepares"])


def augment(number):
    return number + random.random() / 2


class AugmentedStream(ShuffledStream):
    reads = 0

    def __iter__(self):
        for number in super().__iter__():
            self.reads += 1
            yield augment(number)


def remaining_samples(first_loader, second_loader, *, prepares, batch=LATE):
    """Return the samples from `batch` on, of an undisturbed reader and of a restarted one."""
    first, second = OwnLoader(first_loader), OwnLoader(second_loader)
    for _ in range(batch):
        first.read()
    second.forget_scripts_state()
    if prepares and not second.jumps():
        while second.position < batch - 1:
            second.read()
    assert second.seek(batch, first.latest_state(call=1))
    return [[int(it) for (it,) in iter(reader.read, [])] for reader in (first, second)]


@both_ways
@pytest.mark.parametrize("saves_buffer", [True, False])
def test_an_augmented_stream_is_read_again_if_its_state_lacks_the_buffer(prepares, saves_buffer):
    loaders = [AugmentedStream(range(SAMPLES), saves_buffer=saves_buffer) for _ in range(2)]
    expected, got = remaining_samples(*loaders, prepares=prepares)
    assert got == expected
    assert (loaders[1].reads < SAMPLES) == saves_buffer


@both_ways
def test_a_stream_that_repeats_nothing_continues_by_its_state_with_a_warning(prepares, caplog):
    class WithTimestamp(AugmentedStream):
        def state_dict(self):
            return super().state_dict() | {"time": time.monotonic_ns()}

    loaders = [WithTimestamp(range(SAMPLES), saves_buffer=True) for _ in range(2)]
    expected, got = remaining_samples(*loaders, prepares=prepares)
    assert got == expected
    assert "cannot be checked" in caplog.text


@both_ways
def test_a_pass_that_has_begun_elsewhere_is_not_read_from_the_start_of_the_data(prepares):
    loaders = [ShuffledStream(range(SAMPLES), saves_buffer=False) for _ in range(2)]
    loaders[0].load_state_dict({"read": 30, "buffer": []})
    expected, got = remaining_samples(*loaders, prepares=prepares)
    assert got
    assert set(got) <= set(expected) | set(range(30 + STATE_EVERY_BATCHES, SAMPLES))


def test_a_loader_with_workers_that_cannot_be_rewound_is_refused():
    class Stuck(ShuffledStream):
        num_workers = 2

        def load_state_dict(self, state):
            super().load_state_dict({"read": 30, "buffer": []})

    with pytest.raises(ConfigError, match="load_state_dict"):
        OwnLoader(Stuck(range(SAMPLES), saves_buffer=False)).jumps()


class WorkersStream(ShuffledStream, torch.utils.data.IterableDataset):
    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        for number in super().__iter__():
            yield {"n": number + (worker.id * SAMPLES if worker else 0)}


def first_number(rows, *, is_augmented):
    return torch.tensor(augment(rows[0]["n"]) if is_augmented else rows[0]["n"])


def real_loader(kind, workers, *, is_augmented):
    import datasets
    from torchdata.stateful_dataloader import StatefulDataLoader

    collate = functools.partial(first_number, is_augmented=is_augmented)
    data = datasets.Dataset.from_dict({"n": range(SAMPLES)})
    if kind == "stream":
        data = data.to_iterable_dataset(num_shards=2)
    if kind == "shuffled stream":
        data = WorkersStream(range(SAMPLES), saves_buffer=False)
    shuffle = kind == "shuffled table"
    return StatefulDataLoader(data, shuffle=shuffle, num_workers=workers, collate_fn=collate)


@pytest.mark.extra
@pytest.mark.parametrize(("batch", "prepares"), [(5, False), (LATE, True)])
@pytest.mark.parametrize("is_augmented", [False, True], ids=["plain", "augmented"])
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("kind", ["stream", "shuffled stream", "shuffled table"])
def test_torchdatas_loader_continues_with_its_samples(kind, workers, is_augmented, batch, prepares):
    loaders = [real_loader(kind, workers, is_augmented=is_augmented) for _ in range(3)]
    expected, got = remaining_samples(*loaders[:2], prepares=prepares, batch=batch)
    assert got == expected
    assert OwnLoader(loaders[2]).jumps() == (kind != "shuffled stream")


def hugging_face_loader(*, epoch, workers=0, is_shuffled=True, is_augmented=False, is_known=True):
    import datasets
    from torchdata.stateful_dataloader import StatefulDataLoader

    stream = datasets.Dataset.from_dict({"n": range(SAMPLES)}).to_iterable_dataset(num_shards=6)
    if is_shuffled:
        stream = stream.shuffle(seed=0, buffer_size=10, max_buffer_input_shards=1)
    if not is_known:
        node = stream._ex_iterable.ex_iterable
        node.__class__ = type("Unknown", (type(node),), {})
    stream.set_epoch(epoch)
    return StatefulDataLoader(
        stream,
        num_workers=workers,
        collate_fn=functools.partial(first_number, is_augmented=is_augmented),
        multiprocessing_context="fork" if workers else None,
    )


@pytest.mark.extra
@both_ways
@pytest.mark.parametrize(("workers", "is_augmented"), [(0, False), (0, True), (2, False)])
def test_a_rewound_hugging_face_stream_stays_in_its_epoch(workers, is_augmented, prepares):
    """Before its first read, such a stream reports the state of an earlier epoch."""
    options = {"epoch": 1, "workers": workers, "is_augmented": is_augmented, "is_known": False}
    loaders = [hugging_face_loader(**options) for _ in "12"]
    expected, got = remaining_samples(*loaders, prepares=prepares)
    assert got == expected
    assert loaders[1].dataset.epoch == 1


@pytest.mark.extra
def test_a_worker_that_has_not_read_yet_takes_no_stream_back_to_an_earlier_epoch():
    """The bookmark is from after the first batch. Random batches leave no way but to load it."""
    options = {"epoch": 1, "workers": 2, "is_shuffled": False, "is_augmented": True}
    loaders = [hugging_face_loader(**options) for _ in "12"]
    expected, got = remaining_samples(*loaders, prepares=False, batch=5)
    assert got == expected


@pytest.mark.extra
@both_ways
@pytest.mark.parametrize("is_augmented", [False, True], ids=["plain", "augmented"])
@pytest.mark.parametrize("is_known", [False, True], ids=["unknown part", "state of 0.9"])
def test_a_state_without_the_shuffle_buffer_loses_no_sample(is_known, is_augmented, prepares):
    """In this epoch, the refilled buffer happens to begin with the same sample as the lost one."""
    options = {"epoch": 2, "is_augmented": is_augmented}
    loaders = [hugging_face_loader(**options, is_known=it) for it in (False, is_known)]
    expected, got = remaining_samples(*loaders, prepares=prepares)
    assert got == expected


def numbers_of(loader):
    return [int(it) for it in loader]


@pytest.mark.extra
@both_ways
@pytest.mark.parametrize("has_saved", [False, True], ids=["unread", "saved by the script"])
@pytest.mark.parametrize(("workers", "is_augmented"), [(0, False), (0, True), (2, False)])
def test_a_shuffled_hugging_face_stream_is_not_read_again_from_its_start(
    workers, is_augmented, has_saved, prepares
):
    options = {"epoch": 1, "workers": workers, "is_augmented": is_augmented}
    plain, *loaders = (hugging_face_loader(**options) for _ in "123")
    reads = torch.zeros(SAMPLES).share_memory_()

    def counted(rows, collate=loaders[1].collate_fn):
        reads[rows[0]["n"]] += 1
        return collate(rows)

    loaders[1].collate_fn = counted
    if has_saved:
        # This starts the loader's workers.
        for loader in loaders:
            loader.state_dict()
    expected, got = remaining_samples(*loaders, prepares=prepares)

    order = numbers_of(plain)
    assert got == expected == order[LATE:]
    # The trial of the state reads the first few batches.
    assert not reads[order[20:STATE_EVERY_BATCHES]].any()


@pytest.mark.extra
@pytest.mark.parametrize("workers", [0, 2])
def test_a_stream_that_the_script_has_loaded_and_saved_keeps_its_position_and_seed(workers):
    earlier = hugging_face_loader(epoch=1, workers=workers)
    numbers_of(itertools.islice(earlier, 30))
    results = []
    for batches_of in (
        iter,
        lambda it: itertools.chain.from_iterable(iter(OwnLoader(it).read, [])),
    ):
        torch.manual_seed(0)
        loader = hugging_face_loader(epoch=1, workers=workers)
        loader.load_state_dict(copy.deepcopy(earlier.state_dict()))
        loader.state_dict()
        results.append((numbers_of(batches_of(loader)), torch.rand(1)))
    assert results[0] == results[1]
    assert 0 < len(results[0][0]) <= SAMPLES - 30

"""A stream that the script positions, or that is random, gives each epoch its samples once."""

import textwrap

import pytest

soak = pytest.mark.soak

OWN_POSITION = """
    def stream(start):
        for first in range(start, 2 * SAMPLES, BATCH):
            {in_stream}
            yield batch_at(first)

    position = {{"samples": {zero}}}
    objects["position"] = position
    memory = es.MemoryCheckpointer(objects, resizable={resizable}, **OPTIONS)
    memory.restore()
    for index, x in memory.enumerate(stream(int(position["samples"])), seek="{seek}"):
        train(model, optimizer, x)
        {in_body}
    result = [int(position["samples"])]
"""
ADVANCE = 'position["samples"] += BATCH'


def own_position(in_stream=ADVANCE, in_body="", zero="0", seek="none"):
    options = {"zero": zero, "seek": seek, "resizable": seek == "none"}
    return OWN_POSITION.format(in_stream=in_stream, in_body=in_body, **options)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="in the stream"),
        pytest.param({"zero": "torch.tensor(0)"}, id="a tensor", marks=soak),
        pytest.param({"in_stream": "", "in_body": ADVANCE}, id="in the body", marks=soak),
    ],
)
def test_a_stream_with_its_own_position_loses_no_batch_at_a_stop_a_resize_or_a_kill(
    training, options
):
    jobs = training(own_position(**options)).run(2, "stop 5").run(1, "stop 3").run(1, "kill 5")
    jobs.assert_undisturbed()


@soak
def test_that_holds_without_the_argument_seek(training):
    jobs = training(own_position(seek="auto")).run(1, "kill 7")
    assert "has opened its loader at the checkpoint's batch" in jobs.log
    jobs.assert_undisturbed()


@soak
def test_an_object_with_the_position_continues_with_another_global_batch(training):
    jobs = training("""
        class Tokens:
            position = 0

            def state_dict(self):
                return {"position": self.position}

            def load_state_dict(self, state):
                self.position = state["position"]

            def batches(self):
                while self.position < SAMPLES:
                    self.position += RANKS
                    yield self.position - RANKS + RANK

        objects["tokens"] = tokens = Tokens()
        memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        memory.restore()
        for _, sample in memory.enumerate(tokens.batches(), seek="none"):
            train(model, optimizer, DATA[sample : sample + 1])
            with open("samples", "a") as file:
                file.write(f"{sample} ")
    """)
    jobs.run(2, "stop 5").run(1)
    assert sorted(map(int, (jobs.folder / "samples").read_text().split())) == list(range(48))


RANDOM = """
    class Resampled(IterableDataset):
        def __len__(self):
            return STEPS

        def __iter__(self):
            for _ in range(STEPS):
                yield DATA[:2] * random.SystemRandom().random()

    loader = DataLoader(Resampled(), batch_size=None)
    memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
    memory.restore()
    steps = 0
    for epoch in memory.epochs(2):
        for index, x in memory.enumerate(loader, seek="none"):
            train(model, optimizer, x)
            steps += 1
    result = [steps]
"""


@pytest.mark.soak(release=True)
def test_a_random_stream_keeps_the_length_of_its_epoch(training):
    jobs = training(RANDOM).run(2, "stop 3").run(1, "kill 6")
    assert jobs.result[-1] == 24
    assert "may be wrong" not in jobs.log


@soak
@pytest.mark.parametrize("sizes", [(1, 1), (2, 1)])
def test_a_positioned_loader_that_reports_what_remains_loses_nothing(training, sizes):
    """Half of an epoch has as many batches on one rank as all of it had on two."""
    jobs = training("""
        class Rest(IterableDataset):
            def __init__(self, start):
                self.samples = range(start + RANK, SAMPLES, RANKS)

            def __len__(self):
                return len(self.samples)

            def __iter__(self):
                return iter(self.samples)

        objects["position"] = position = {"samples": 0}
        memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        memory.restore()
        for _, samples in memory.enumerate(DataLoader(Rest(position["samples"]), 2), seek="none"):
            train(model, optimizer, DATA[samples])
            position["samples"] += 2 * RANKS
        result = [position["samples"]]
    """)
    assert jobs.run(sizes[0], "stop 6").run(sizes[1]).result[-1] == 48


@pytest.mark.extra
def test_the_batches_of_a_resized_loader_of_torchdata_get_no_warning(training):
    jobs = training("""
        from torchdata.stateful_dataloader import StatefulDataLoader
        from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

        sampler = StatefulDistributedSampler(DATA, RANKS, RANK)
        loader = StatefulDataLoader(DATA, BATCH // RANKS, sampler=sampler)
        memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
        for epoch in memory.epochs(2):
            sampler.set_epoch(epoch)
            for _, x in memory.enumerate(loader):
                train(model, optimizer, x)
    """)
    jobs.run(2, "stop 3").run(1, "kill 6")
    assert "cannot be hashed" not in jobs.log
    jobs.assert_undisturbed()


AHEAD = """
    class Stream(IterableDataset):
        def __iter__(self):
            for first in range(position["samples"], SAMPLES, BATCH):
                {in_stream}
                yield batch_at(first)

    objects["position"] = position = {{"samples": 0}}
    memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
    memory.restore()
    {loop}
        train(model, optimizer, x)
        {in_body}
"""
ENUMERATE = 'for _, x in memory.enumerate({}, seek="none"):'
NEXT = """batches = memory.iter({}, seek="none")
    for step in memory.steps(STEPS):
        x = next(batches)"""
ACCELERATED = (
    "__import__('accelerate').Accelerator(cpu=True).prepare(DataLoader(Stream(), batch_size=None))"
)


@pytest.mark.parametrize(
    "loop",
    [
        pytest.param(
            ENUMERATE.format("prefetched(iter(Stream()))"),
            id="a prefetcher",
            marks=soak(release=True),
        ),
        pytest.param(NEXT.format("prefetched(iter(Stream()))"), id="with next()", marks=soak),
        pytest.param(ENUMERATE.format("prefetched_by_thread(Stream())"), id="a thread", marks=soak),
        pytest.param(ENUMERATE.format(ACCELERATED), id="accelerate", marks=pytest.mark.extra),
    ],
)
def test_a_position_that_is_ahead_of_the_loop_is_refused_before_a_batch_is_lost(training, loop):
    jobs = training(AHEAD.format(loop=loop, in_stream=ADVANCE, in_body="")).run(1, code=90)
    assert "the loader reads ahead, and its stream advances position.samples" in jobs.log

    jobs.source = textwrap.dedent(AHEAD.format(loop=loop, in_stream="", in_body=ADVANCE))
    jobs.run(1, "stop 5").run(1, "kill 3").assert_undisturbed()


@soak
def test_a_position_that_only_workers_advance_is_refused_for_a_resize(training):
    loop = ENUMERATE.format("DataLoader(Stream(), batch_size=None, num_workers=1)")
    source = AHEAD.format(loop=loop, in_stream=ADVANCE, in_body="")
    jobs = training(source).run(2, code=90)
    assert "advances position.samples only in the loader's workers" in jobs.log

    jobs.source = textwrap.dedent(source.replace("resizable=True, ", ""))
    jobs.run(2, "stop 5").run(2, "stop 2")
    jobs.source = textwrap.dedent(source)
    assert "only in the loader's workers" in jobs.run(1, code=90).log


@soak
def test_a_stream_that_saves_the_batch_that_it_has_read_ahead_is_not_refused(training):
    jobs = training("""
        def stream():
            while state["samples"] <= SAMPLES:
                batch, state["next"] = state["next"], batch_at(state["samples"]).long()
                state["samples"] += BATCH
                if batch is not None:
                    yield batch.double()

        objects["state"] = state = {"samples": 0, "next": None}
        memory = es.MemoryCheckpointer(objects, **OPTIONS)
        memory.restore()
        for _, x in memory.enumerate(stream(), seek="none"):
            train(model, optimizer, x)
    """)
    jobs.run(1, "kill 7").assert_undisturbed()

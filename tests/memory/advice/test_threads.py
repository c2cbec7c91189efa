"""A thread that prefetches from a passed stream ends a new training. Other threads end none."""

import textwrap

import pytest

soak = pytest.mark.soak

LOOP = """
import asyncio, collections, concurrent.futures, queue, threading, time
pool = concurrent.futures.ThreadPoolExecutor(1)
objects["stream"] = stream = CountingStream()
{setup}
memory = es.MemoryCheckpointer(objects, **OPTIONS)
{start}
for step in memory.steps(STEPS):
{body}
    train(model, optimizer, x)
"""


def loop(body, setup="", start=""):
    body = textwrap.indent(textwrap.dedent(body), "    ")
    return LOOP.format(setup=textwrap.dedent(setup), start=textwrap.dedent(start), body=body)


PREFETCHING = {
    "future": loop(
        "x, future = future.result(), pool.submit(stream.next_batch)",
        start="future = pool.submit(stream.next_batch)",
    ),
    "queue": loop("x = next(batches)", setup="batches = prefetched_by_thread(stream)"),
    "slow reads": loop(
        "x = next(batches)",
        setup="""
            class Slow(CountingStream):
                def next_batch(self):
                    time.sleep(0.1)
                    return super().next_batch()
            objects["stream"] = Slow()
            batches = prefetched_by_thread(objects["stream"])
        """,
    ),
    "within memory.iter": loop(
        "x = next(batches)", start="batches = memory.iter(prefetched_by_thread(stream))"
    ),
}

HEALTHY = {
    "the loop waits for the read, and a thread counts": loop(
        """
            x = pool.submit(stream.next_batch).result()
            pool.submit(objects["meter"].tick)
        """,
        setup="""
            class Counting(Meter):
                def tick(self):
                    self.count += 1
                    return self.count
            objects["meter"] = Counting()
        """,
    ),
    "a thread flushes a meter": loop(
        """
            x = stream.next_batch()
            meter.add(x)
            pool.submit(meter.flush)
        """,
        setup="""
            class Flushing(Meter):
                flushes = 0
                def flush(self):
                    self.count = 0
                    self.flushes += 1
                    return torch.zeros(())
            objects["meter"] = meter = Flushing()
        """,
    ),
    "the loop waits for many small reads": loop(
        """
            pool.submit(lambda: [next(tokens) for _ in range(20_000)]).result()
            x = stream.next_batch()
        """,
        setup="""
            class Tokens(Meter):
                def __iter__(self):
                    while True:
                        self.count += 1
                        yield self.count
            objects["tokens"] = Tokens()
            tokens = iter(objects["tokens"])
        """,
    ),
    "a thread normalizes": loop(
        """
            x = stream.next_batch()
            pool.submit(objects["normalizer"].apply, x)
        """,
        setup="""
            class Normalizer(Meter):
                def apply(self, batch):
                    self.add(batch)
                    return batch / self.total
            objects["normalizer"] = Normalizer()
        """,
    ),
    "a thread samples from a buffer that another fills": loop(
        """
            x = stream.next_batch()
            pool.submit(buffer.sample)
        """,
        setup="""
            class Buffer(Meter):
                def sample(self):
                    time.sleep(0.02)
                    return DATA[:BATCH]
            def act():
                while True:
                    buffer.add(DATA)
                    time.sleep(0.001)
            objects["buffer"] = buffer = Buffer()
            threading.Thread(target=act, daemon=True).start()
        """,
    ),
    "asyncio waits for the read": loop("x = asyncio.run(asyncio.to_thread(stream.next_batch))"),
    "the state has only what the loop has confirmed": loop(
        """
            x = next(batches)
            stream.confirmed += BATCH
        """,
        setup="""
            class Confirmed(CountingStream):
                confirmed = 0
                def state_dict(self):
                    return {"position": self.confirmed}
                def load_state_dict(self, state):
                    self.confirmed = state["position"]
            objects["stream"] = stream = Confirmed()
        """,
        start="""
            memory.restore()
            stream.position = stream.confirmed
            batches = prefetched_by_thread(stream)
        """,
    ),
    "the stream prefetches by itself": loop(
        "x = stream.take()",
        setup="""
            class Prefetching(CountingStream):
                taken = 0
                batches = None
                def take(self):
                    self.batches = self.batches or prefetched_by_thread(self)
                    self.taken += BATCH
                    return next(self.batches)
                def state_dict(self):
                    return {"position": self.taken}
                def load_state_dict(self, state):
                    self.position = self.taken = state["position"]
            objects["stream"] = stream = Prefetching()
        """,
    ),
}


def cases(scripts):
    """Only the first is in the default selection."""
    return [pytest.param(it, marks=[soak] if at else []) for at, it in enumerate(scripts)]


@pytest.mark.parametrize("name", cases(PREFETCHING))
def test_a_prefetcher_is_refused_before_a_batch_can_be_lost(training, name):
    job = training(PREFETCHING[name]).run(code=90)
    assert "another thread reads ahead in the passed object 'stream'" in job.log


@pytest.mark.parametrize("name", cases(HEALTHY))
def test_a_thread_that_loses_no_batch_is_not_refused(training, name):
    job = training(HEALTHY[name]).run(disturbance="kill 7")
    assert "reads ahead" not in job.log
    job.assert_undisturbed()

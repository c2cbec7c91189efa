"""Each kind of loader continues exactly, at every position of two passes (positions.py)."""

import re

import pytest

import everstep as es
from tests.memory import loader_kinds, positions
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 280.0


@pytest.mark.parametrize(
    ("group", "ranks"),
    [
        ("WITHOUT_WORKERS", 1),
        pytest.param("WITH_WORKERS", 1, marks=pytest.mark.soak),
        pytest.param("TORCHDATA", 1, marks=pytest.mark.extra),
        pytest.param("DATASETS", 1, marks=pytest.mark.extra),
        pytest.param("SHUFFLED", 1, marks=pytest.mark.extra),
        pytest.param("SHUFFLED_ACCELERATE", 2, marks=pytest.mark.extra),
        pytest.param("ACCELERATE", 1, marks=pytest.mark.extra),
        pytest.param("ACCELERATE", 2, marks=pytest.mark.extra),
        pytest.param("MOSAIC", 2, marks=pytest.mark.extra),
    ],
)
def test_a_resume_at_every_position_is_exact_and_a_slow_one_is_announced(
    spawn, tmp_path, group, ranks
):
    kinds = getattr(loader_kinds, group)
    arguments = ("--no-standby", f"--nproc-per-node={ranks}", positions.__file__, str(tmp_path))
    agent = start_agent(spawn, tmp_path, *arguments, *kinds, OMP_NUM_THREADS="1")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    failures = agent.stdout_path.read_text()
    assert not failures, failures
    warned = set(re.findall(r"(\w+): a resume will read all earlier batches", stderr_of(agent)))
    assert warned == {name for name, kind in kinds.items() if kind.warns}
    assert "begins with another batch" not in stderr_of(agent)


def test_without_an_agent_an_iterator_repeats_its_loader_and_sets_the_epochs():
    epochs = []
    memory = es.MemoryCheckpointer({"progress": {}})
    batches = memory.iter("ab", repeat=True, set_epoch=epochs.append, first_epoch=4)
    assert [next(batches) for _ in memory.steps(5)] == list("ababa")
    assert epochs == [4, 5, 6]
    assert list(memory.iter("ab")) == ["a", "b"]


@pytest.mark.parametrize(
    ("loader", "options", "text"),
    [
        (object(), {}, "cannot iterate over"),
        ([], {"repeat": True}, "got no batch"),
        ([1], {"seek": True}, 'one of "auto", "state"'),
        ([1], {"set_epoch": 3}, "must be a function"),
        ([1], {"first_epoch": 1.5}, "takes integers"),
    ],
)
def test_a_wrong_argument_of_iter_is_explained(loader, options, text):
    with pytest.raises(es.ConfigError, match=text):
        next(es.MemoryCheckpointer({"progress": {}}).iter(loader, **options))


ADDS_EPOCHS = """
    from tests.memory.loader_kinds import PERSISTENT, Cursor, shuffled
    from tests.memory.recipes import Run

    run = Run(lambda objects: es.MemoryCheckpointer(objects, every_steps=2, directory=sys.argv[1]), None)
    memory = run.loops()
    # This script has no main guard, so its workers must not import it again.
    loader = shuffled(generator=torch.Generator(), multiprocessing_context="fork", **PERSISTENT)
    others = memory.iter(Cursor(), repeat=True)
    for epoch in memory.epochs(int(sys.argv[2])):
        for _, batch in memory.enumerate(loader):
            run.train(torch.as_tensor(batch) + next(others))
        print("ran", epoch)
    print("losses", run.seen)
"""


@pytest.mark.soak
def test_a_job_that_adds_epochs_continues_the_loader_and_the_iterators(job):
    job(ADDS_EPOCHS, "extended", "2").wait()
    second = job(ADDS_EPOCHS, "extended", "3").wait()
    assert second.steps == [2]
    assert second.said("losses") == job(ADDS_EPOCHS, "at-once", "3").wait().said("losses")


READS_SLOWLY = """
    import itertools, time
    from tests.memory.recipes import Run

    is_first = once("started")

    def stream():
        for number in itertools.count():
            time.sleep(0.02 if is_first else 0.4)
            if number == 90 and not is_first:
                print("hangs at", number, flush=True)
                time.sleep(1000)
            yield torch.ones(4)

    run = Run(lambda objects: es.MemoryCheckpointer(objects, every_steps=5), 100)
    run.die = lambda: os.kill(os.getpid(), 9)
    for _, batch in run.loops().enumerate(stream()):
        run.train(batch)
"""


@pytest.mark.soak
def test_reading_forward_shows_its_progress_and_is_a_hang_only_once_it_stalls(job):
    options = "--restart-on-hang --hang-timeout=3 --max-restarts=1 --no-standby"
    reading = job(READS_SLOWLY, options=options).until_logged("no step for")
    assert reading.said("hangs at") == ["90"]
    assert re.search(r"80 % of the \d+ batches have been read again", reading.log)


def test_an_iterator_within_enumerate_is_refused_before_the_first_step(job):
    source = "t = Tiny()\nfor _ in t.memory.enumerate(t.memory.iter(range(5))): t.train()"

    assert "would skip its batches twice" in job(source).wait(90).log


def test_a_stream_that_was_not_passed_keeps_its_later_epochs(job):
    source = """
        class Stream(torch.utils.data.IterableDataset):
            start = at = 0
            def state_dict(self): return {"at": self.at}
            def load_state_dict(self, state): self.start = state["at"]
            def __iter__(self):
                for self.at in range(self.start + 1, 6): yield self.at
        t = Tiny()
        loader = torch.utils.data.DataLoader(Stream())
        for epoch in t.memory.epochs(2):
            for i, _ in t.memory.enumerate(loader):
                t.train()
                if i == 2 and once("kill"): die()
        t.finish()
    """
    run = job(source, options="--max-restarts 1").wait()

    assert run.said("weight") == ["10.0"]
    assert run.log.count("will read all earlier batches") == 1


@pytest.mark.soak
def test_a_logger_that_lacks_its_meters_is_left_out_for_the_rest_of_the_epoch(job):
    source = """
        def logged(batches):
            for batch in batches:
                yield batch
                print(1 / len(meter))
        t = Tiny(ignore=["meter"])
        meter = []
        for i, x in t.memory.enumerate(logged(torch.utils.data.DataLoader(range(9)))):
            t.train(float(x))
            meter.append(i)
            if i == 6 and once("kill"): die()
        t.finish()
    """
    run = job(source, options="--max-restarts 1").wait()

    assert run.said("weight") == ["36.0"]
    assert "the loader's wrapper has raised ZeroDivisionError" in run.log


@pytest.mark.extra
def test_a_pipeline_engine_continues_in_its_own_data(job):
    source = """
        os.environ["DS_ACCELERATOR"] = "cpu"
        import deepspeed, deepspeed.comm.torch
        sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
        torch.multiprocessing.set_start_method("fork", force=True)
        deepspeed.init_distributed("gloo")
        def loss_of(output, sample):
            say("sample", int(sample))
            return output.sum()
        net = deepspeed.PipelineModule([torch.nn.Linear(1, 1)], num_stages=1, loss_fn=loss_of)
        engine, *_ = deepspeed.initialize(
            model=net,
            optimizer=torch.optim.SGD(net.parameters(), 0.1),
            config={"train_batch_size": 2, "train_micro_batch_size_per_gpu": 1},
            training_data=torch.utils.data.TensorDataset(torch.ones(5, 1), torch.arange(5)),
        )
        memory = es.MemoryCheckpointer({"engine": engine}, every_steps=1)
        for step in memory.steps(6):
            wait_for_save(memory)
            if step == 4 and once("kill"): die()
            engine.train_batch()
    """
    run = job(source, options="--max-restarts 1").wait()

    assert run.said("sample") == list("012340123401")
    assert "epoch again" not in run.log


@pytest.mark.extra
def test_accelerates_loader_counts_on_after_a_resume_in_its_skipping_copy(job):
    source = """
        import accelerate.data_loader as accelerate
        t = Tiny()
        loader = accelerate.prepare_data_loader(torch.utils.data.DataLoader(range(6)))
        start, skipped = divmod(t.load(), 6)
        for epoch in t.memory.epochs(start, 3):
            is_resumed = skipped and epoch == start
            active = accelerate.skip_first_batches(loader, skipped) if is_resumed else loader
            for _ in t.memory.enumerate(active):
                t.train()
                if t.progress["step"] == 7: t.save()
                if t.progress["step"] == 11 and once("kill"): die()
        say("passes", loader.iteration, t.progress["step"])
    """
    assert job(source, options="--max-restarts 1").wait().said("passes") == ["3 18"]

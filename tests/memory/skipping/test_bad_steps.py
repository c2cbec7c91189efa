"""With max_skips, a job gets past each step whose data makes it fail, and skips no other."""

import itertools
import os
import random
import signal

import pytest

from everstep.core.status import explanation
from everstep.core.status.alarms import Alarms, Ask
from everstep.link.operate import lighthouse_status
from everstep.link.subscribe import target
from tests.memory.skipping.jobs import DEADLINE_S
from tests.memory.skipping.samples import bad_sample
from tests.memory.tiny_jobs import joining
from tests.support.waiting import wait_until

SOAK = pytest.mark.soak
STORED = {"directory": "stored"}


@pytest.mark.soak(release=True)
@pytest.mark.forked
def test_one_restart_is_enough_for_bad_batches_of_each_kind(training):
    # The checkpoint of step 8 is saved after batch 8 was read. Batch 29 comes after the last save.
    bad = {8: "spike", 13: "raises", 15: "too long", 18: "nan gradient", 23: "crashes", 29: "nan"}
    job = training(bad=bad, guard="spike", memory={"max_skips": 6}).run()

    job.assert_equals_run_without(bad)
    skipped = job.result(1)["skipped"]
    assert [step for step, _, _ in skipped] == [9, 13, 14, 16, 20, 25]
    assert all(bad_sample(batch) in it[2] for batch, it in zip(bad, skipped, strict=True))
    assert "skipped at step 13: samples 37, 39, 41, 43, 45, 47 of rank 1" in job.log
    assert "(rank 1: ValueError: cannot decode the image" in job.log
    # NaN spreads with the gradients, so no rank is blamed.
    assert "the batches of all ranks, which failed twice (the weights turn NaN" in job.log
    assert "differs from its first execution" not in job.log
    assert "GPU may be faulty" not in job.log


def test_a_crash_of_a_prefetching_worker_is_blamed_on_the_batch_that_it_was_loading(training):
    job = training(workers=2, bad={14: "crashes the loader"}, events={19: "dies once"}, epochs=2)

    job.run().assert_equals_run_without([14])
    assert job.starts == 4


@pytest.mark.parametrize(
    ("options", "removed"),
    [
        # A step's batches lie in two epochs.
        ({"loop": "steps", "steps": 8, "accumulation": 3, "bad": {10: "raises"}}, [9, 10, 11]),
        pytest.param(
            {"accumulation": 3, "bad": {9: "too long", 14: "nan"}}, [9, 13, 14, 15], marks=SOAK
        ),
        pytest.param({"workers": 2, "bad": {0: "raises", 13: "raises"}}, [0, 13], marks=SOAK),
        pytest.param({"source": "stream", "bad": {13: "nan"}}, [13], marks=SOAK),
        pytest.param({"guard": "finite", "bad": {13: "nan gradient"}}, [13], marks=SOAK),
    ],
)
def test_a_step_loses_all_of_its_batches_and_no_others(training, options, removed):
    training(**options).run().assert_equals_run_without(removed)


@SOAK
def test_skipped_batches_do_not_look_like_another_accumulation_to_the_next_job(training):
    job = training(memory=STORED, epochs=1).run()
    bad = {11: "raises", 13: "raises"}

    job.run(epochs=2, bad=bad).assert_equals_run_without(bad)


@pytest.mark.extra
def test_a_stateful_loader_is_read_past_a_sample_that_raises(training):
    job = training(source="stateful", noise=0, bad={13: "raises"}, events={18: "dies once"})

    job.run().assert_equals_run_without([13])


@pytest.mark.soak(release=True)
def test_failures_that_data_has_not_caused_skip_nothing(training):
    events = {6: "nan once", 18: "dies twice", 23: "outage"}
    job = training(events=events).run(restarts=5)

    job.assert_equals_run_without([])
    assert "so nothing is skipped. The fault was transient, and a GPU may be faulty" in job.log


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        pytest.param(
            {"events": {14: "diverges"}},
            "Diverged: step 14 makes the weights NaN or infinite with other",
            marks=pytest.mark.soak(release=True),
        ),
        ({"events": {14: "bug"}}, "step 14 fails with other data too, so nothing is skipped"),
        pytest.param({"events": {14: "bug after the step"}}, "KeyError", marks=SOAK),
        pytest.param(
            {"source": "stream", "bad": {13: "raises"}}, "cannot be read past an error", marks=SOAK
        ),
    ],
)
def test_a_step_that_no_skip_cures_ends_the_job_and_leaves_no_skip_behind(training, fault, message):
    job = training(**fault, memory=STORED, epochs=2).run(93)

    assert message in job.log
    assert "skipped at step" not in job.log
    assert job.run(events={}, bad={}).result()["trained"] == list(range(20))


def test_one_skip_too_many_ends_the_job_and_a_higher_limit_continues_it(training):
    job = training(bad={5: "raises", 13: "raises"}, memory=STORED | {"max_skips": 1}).run(93)
    assert "CannotTrain: step 13 has failed twice in the same way" in job.log
    assert "max_skips=1 is used up" in job.log

    job.run(memory=STORED | {"max_skips": 2}).assert_equals_run_without([5, 13])
    assert [step for step, _, _ in job.result()["skipped"]] == [6, 13]


@pytest.mark.soak(release=True)
def test_without_the_argument_the_second_failure_names_the_step_the_samples_and_the_remedy(
    training,
):
    job = training(bad={13: "raises"}, memory={"max_skips": None}).run(93)

    assert job.starts == 2
    assert "step 14 has failed twice in the same way (rank 1: ValueError" in job.log
    assert "with samples 37, 39, 41, 43, 45, 47 of rank 1" in job.log
    assert "pass max_skips=N" in job.log


def test_max_skips_is_refused_without_restarts_or_a_visible_loader_and_the_remedies_work(job):
    source = """
        import itertools
        t = Tiny(max_skips=1)
        def next_batch():
            t.progress["read"] = t.progress.get("read", 0) + 1
            return t.progress["read"]
        read = next_batch
        if "wrapped" in sys.argv:
            read = t.memory.iter((next_batch() for _ in itertools.count()), seek="none").__next__
        for _ in t.memory.steps(8):
            batch = read()
            assert batch != 6
            t.train(batch)
        t.finish()
    """
    assert "Pass --max-restarts" in job(source, "wrapped", options="--max-restarts 0").wait(90).log
    unseen = job(source, options="--max-restarts 1").wait(90)
    assert "max_skips needs batches from memory.enumerate() or memory.iter()" in unseen.log
    assert not unseen.steps
    assert job(source, "wrapped", options="--max-restarts 1").wait().said("weight") == ["39.0"]


def test_the_status_the_notifications_and_the_listing_show_a_skip(training, lighthouse, everstep):
    job = training(bad={13: "raises"}, events={16: "holds"}, memory=STORED, epochs=2)
    job.start(*joining(lighthouse).split())

    def summary():
        jobs = lighthouse_status(target(lighthouse=lighthouse.address))["jobs"]
        return jobs["default"]["summary"] if "default" in jobs else {}

    wait_until(lambda: summary().get("skips") == 1, DEADLINE_S)
    shown = summary()
    (job.folder / "go").touch()
    job.wait()

    (text,) = shown["skipped"]
    assert text.startswith("skipped at step 14: samples 37, 39, 41, 43, 45, 47 of rank 1")
    assert text in explanation.of_job(shown, "")
    alarms = Alarms().answer(Ask(receiver="hook"), shown).alarms
    assert "the job has skipped bad data" in [it.title for it in alarms]
    assert job.log.count(text) == 1
    assert text in everstep("checkpoints", job.folder / "stored")


@SOAK
@pytest.mark.parametrize("seed", range(3))
def test_twenty_bad_batches_with_kills_a_stop_and_a_resize_cost_only_those_batches(training, seed):
    generator = random.Random(seed)
    kinds = itertools.cycle(["raises", "nan", "crashes"])
    bad = {4 * it + generator.randint(1, 3): next(kinds) for it in range(20)}
    kills = dict.fromkeys(generator.sample(range(2, 60), 5), "dies once")
    memory = STORED | {"max_skips": 20, "resizable": True}
    job = training(bad=bad, events=kills, memory=memory, epochs=8, noise=0, dropout=0)
    job.start(restarts=6)
    wait_until(lambda: job.log.count("skipped at step") >= 10 or not job.agent.is_alive(), 240)
    os.kill(job.agent.pid, signal.SIGTERM)
    job.wait(92).run(ranks=3, restarts=6)

    expected = job.without(bad).result()
    assert job.result()["trained"] == expected["trained"]
    assert len(job.result()["skipped"]) == 20
    assert job.result()["weights"] == pytest.approx(expected["weights"], abs=1e-5)


def test_a_repeating_error_tries_the_scripts_own_resume_once_and_ends_with_that_error(job):
    source = """
        t = Tiny(directory="stored")
        say("started", t.memory.restore())
        for step in t.memory.steps(12):
            assert step != 6, "a bad batch"
            t.train()
    """
    run = job(source, options="--max-restarts 2").wait(93)

    # The second and third failure, and the try, use up no restart.
    assert run.said("started") == ["False", "True", "True", "False", "True", "True"]
    assert "a bad batch" in [it for it in run.log.splitlines() if "are used up" in it][-1]


def test_a_removed_sample_is_named_as_the_cause_of_another_order(job):
    source = """
        t = Tiny(directory="stored")
        data = range(int(sys.argv[1]))
        sampler = torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)
        for index, _ in t.memory.enumerate(torch.utils.data.DataLoader(data, 4, sampler=sampler)):
            assert index < 5 or len(data) < 40
            t.train()
    """
    job(source, "40").wait(1)
    log = job(source, "39").wait().log

    assert "the dataset's length has changed from 40 to 39" in log
    assert "repair a bad one in place" in log
    assert "Seed the loader" not in log


@SOAK
def test_a_restartable_function_skips_without_new_workers(job):
    source = """
        say("started", "")
        @es.restartable()
        def main():
            t = Tiny(max_skips=1)
            for _, batch in t.memory.enumerate(torch.utils.data.DataLoader(range(8))):
                assert batch != 5
                t.train(batch.item())
            t.finish()
        main()
    """
    run = job(source, options="--max-restarts 1").wait()

    assert (len(run.said("started")), run.said("weight")) == (1, ["23.0"])

"""Jobs whose schedule changes with their epochs, their batch size or their number of ranks."""

import math

import pytest

from tests.memory.tiny_jobs import folders

SOAK = pytest.mark.soak
COSINE = "scheduler = lr_scheduler.CosineAnnealingLR(t.optimizer, epochs * len(loader) // every)"


def script(setup=COSINE, before="pass", after="scheduler.step()", end="pass", **options):
    """The arguments are the epochs, the batch size, the accumulation, and the steps until a kill."""
    return f"""
        from torch.optim import lr_scheduler
        from torch.utils.data import DataLoader, DistributedSampler
        epochs, size, every, limit = map(int, sys.argv[1:])
        t = Tiny(width=4)
        sampler = DistributedSampler(range(24), int(os.environ["WORLD_SIZE"]), RANK)
        loader, group = DataLoader(range(24), size, sampler=sampler), t.optimizer.param_groups[0]
        {setup}
        t.memory = es.MemoryCheckpointer(t.objects, every_steps=1, directory="kept", **{options!r})
        for epoch in t.memory.epochs(1, epochs + 1):
            for index, _ in t.memory.enumerate(loader):
                if (index + 1) % every == 0:
                    {before}
                    wait_for_save(t.memory)
                    if t.progress["step"] == limit: die()
                    t.train()
                    say("rate", group["lr"])
                    {after}
            {end}
    """


def run(job, source, arguments, code=0, ranks=1):
    return job(source, *arguments.split(), options=f"--nproc-per-node {ranks}").wait(code)


def rates(run):
    return pytest.approx([float(it) for it in run.said("rate")])


def cosine(length, first, stop=None):
    return [(1 + math.cos(math.pi * it / length)) / 2 for it in range(first, stop or length)]


CHAINED = f"{COSINE}; scheduler = lr_scheduler.ChainedScheduler([scheduler])"


@pytest.mark.parametrize(
    "setup", [COSINE, pytest.param(CHAINED, marks=SOAK)], ids=["cosine", "chained"]
)
def test_a_found_schedule_follows_half_the_batch_and_more_epochs(job, setup):
    run(job, script(setup), "2 4 1 8", code=1)
    halved = run(job, script(setup), "2 2 1 -1")
    assert rates(halved) == cosine(24, 16)
    assert ".T_max=24 (the checkpoint has 12)" in halved.log

    assert rates(run(job, script(setup), "3 4 1 -1")) == cosine(18, 12)


@pytest.mark.soak(release=True)
def test_a_passed_schedule_follows_a_resize_unless_the_accumulation_makes_up_for_it(job):
    source = script(f"{COSINE}; t.objects['scheduler'] = scheduler", resizable=True)
    run(job, source, "3 2 1 4", code=1, ranks=2)
    assert rates(run(job, source, "3 2 2 9", code=1)) == cosine(18, 4, 9)
    assert rates(run(job, source, "3 2 1 -1")) == cosine(36, 18)


def test_a_schedule_that_steps_once_in_an_epoch_keeps_its_count(job):
    source = script(COSINE.replace(" * len(loader)", ""), after="pass", end="scheduler.step()")
    run(job, source, "3 4 1 15", code=1)

    assert rates(run(job, source, "3 2 1 -1")) == cosine(3, 2) * 6


LATE = {
    "cosine": "CosineAnnealingLR(t.optimizer, 12)",
    "function": "LambdaLR(t.optimizer, lambda step: 1 - step / 12)",
    "warmup": "LinearLR(t.optimizer, 0.5, 1.0, 12)",
}


def late_scheduler(name, change="pass"):
    return f"""
        from torch.optim.lr_scheduler import *
        t = Tiny(width=4, directory="kept")
        t.optimizer.param_groups[0]["lr"] = float(sys.argv[1])
        if t.memory.restore(): {change}
        scheduler = {LATE[name]}
        for step in t.memory.steps(12):
            t.train()
            say("rate", t.optimizer.param_groups[0]["lr"])
            scheduler.step()
            if step in (4, 8) and once(step): die()
    """


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("function", [1 - it / 12 for it in range(12)]),
        pytest.param("cosine", cosine(12, 0), marks=SOAK),
        pytest.param("warmup", [0.5 + it / 24 for it in range(12)], marks=SOAK),
    ],
)
def test_a_scheduler_that_is_built_after_restore_continues_and_takes_an_edited_rate(
    job, name, expected
):
    run(job, late_scheduler(name), "1", code=1)

    edited = run(job, late_scheduler(name), "0.1", code=1)
    assert rates(edited) == [it / 10 for it in expected[4:9]]
    assert "would be refused" not in edited.log
    assert rates(run(job, late_scheduler(name), "0.1")) == [it / 10 for it in expected[8:]]


@SOAK
def test_a_rate_that_is_lowered_between_restore_and_the_scheduler_stays_lowered(job):
    source = late_scheduler("cosine", 't.optimizer.param_groups[0]["lr"] /= 10')
    run(job, source, "1", code=1)

    assert rates(run(job, source, "1", code=1)) == [it / 10 for it in cosine(12, 4, 9)]


def own_rate(count, **options):
    return script("step = 0", f"group['lr'] = {count} / len(loader)", "step += 1", **options)


def test_a_rate_from_an_own_counter_refuses_other_batches_until_it_follows_the_loop(job, tmp_path):
    first = run(job, own_rate("step", resizable=True), "2 4 1 8", code=1)
    assert "the job keeps its size" in first.log
    stored = folders(tmp_path / "kept")
    refused = run(job, own_rate("step"), "2 2 1 -1", code=90)
    assert "from the counter `step`" in refused.log
    assert (refused.steps, folders(tmp_path / "kept")) == ([], stored)

    followed = run(job, own_rate("((epoch - 1) * len(loader) + index)"), "2 2 1 -1")
    assert rates(followed) == [it / 12 for it in range(16, 24)]


def test_no_step_is_stored_before_another_accumulation_has_been_measured(job, tmp_path):
    run(job, own_rate("step"), "2 2 2 4", code=1)
    stored = folders(tmp_path / "kept")

    assert "from the counter `step`" in run(job, own_rate("step"), "2 2 1 -1", code=90).log
    assert folders(tmp_path / "kept") == stored


@SOAK
def test_a_rate_from_an_own_counter_goes_on_with_as_many_steps_in_an_epoch(job):
    run(job, own_rate("step"), "2 4 1 8", code=1)

    assert run(job, own_rate("step"), "2 2 2 -1").steps == [9, 10, 11, 12]


@SOAK
def test_a_loop_that_counts_steps_keeps_the_count_of_its_schedule(job):
    source = """
        t = Tiny(width=4, directory="kept")
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(t.optimizer, 12)
        loader = torch.utils.data.DataLoader(range(24), int(sys.argv[1]))
        batches = t.memory.iter(loader, repeat=True)
        for step in t.memory.steps(12):
            next(batches)
            t.train()
            say("rate", scheduler.get_last_lr()[0])
            scheduler.step()
            if step == 4 and once("kill"): die()
    """
    run(job, source, "4", code=1)

    assert rates(run(job, source, "2")) == cosine(12, 4)

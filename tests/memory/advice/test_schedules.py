"""accelerate steps a scheduler once for each rank. A resize converts its count, or is refused."""

import pytest

pytestmark = pytest.mark.extra

SCRIPT = """
    from accelerate import Accelerator
    from torch.optim.lr_scheduler import *
    from transformers import get_scheduler

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    ranks = accelerator.num_processes
    loader = DataLoader(DATA, {batch})
    scheduler = {scheduler}
    optimizer, loader, scheduler = accelerator.prepare(optimizer, loader, scheduler)
    objects = {{"model": model, "optimizer": optimizer, {passed}}}
    memory = es.MemoryCheckpointer(objects, resizable=True, **OPTIONS)
    for epoch in memory.epochs(2):
        for index, x in memory.enumerate(loader):
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(model, x))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        result.append(optimizer.param_groups[0]["lr"])
"""
USUAL = 'get_scheduler("cosine", optimizer, 2 * ranks, 24 * ranks)'


def source(scheduler, batch="2 // ranks", passed='"scheduler": scheduler'):
    return SCRIPT.format(scheduler=scheduler, batch=batch, passed=passed)


@pytest.mark.parametrize(
    "options",
    [
        {"scheduler": USUAL},
        {"scheduler": USUAL, "passed": ""},
        {"scheduler": "CosineAnnealingLR(optimizer, T_max=24 * ranks)"},
    ],
    ids=["passed", "found", "of torch"],
)
def test_a_schedule_whose_length_follows_the_ranks_needs_no_change(training, options):
    jobs = training(source(**options)).run(2, "stop 5")
    assert "keeps its size" not in jobs.log
    jobs.run(1, "stop 9").run(2, "kill 5").assert_undisturbed()


def test_a_schedule_that_counts_samples_continues_with_another_global_batch(training):
    scheduler = 'get_scheduler("linear", optimizer, 0, len(loader))'
    jobs = training(source(scheduler, batch="1")).run(2, "stop 5")
    assert "keeps its size" not in jobs.log
    assert jobs.run(1).result[-2:] == pytest.approx([0.025, 0.0])


def test_a_schedule_that_agrees_only_on_its_plateau_is_refused(training):
    jobs = training(source("MultiStepLR(optimizer, [40])")).run(2, "stop 5")
    assert "the job keeps its size, since" in jobs.log
    jobs.run(1, code=90)
    assert "in step 21 its learning rate would be 0.05 instead of 0.005" in jobs.log
    assert "step_scheduler_with_optimizer" not in jobs.log

    jobs.source = jobs.source.replace("[40]", "[20 * ranks]")
    jobs.run(1).assert_undisturbed()

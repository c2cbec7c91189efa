"""A checkpoint that is due at an epoch's last step holds what the script does after that epoch."""

import shutil

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.checkpoints.training import saved
from tests.support.kit.groups import Crash
from tests.support.kit.loop import make_step, wrap
from tests.support.waiting import wait_until

STEPS_AN_EPOCH = 2


def by_the_sampler(sampler, count):
    return sampler.epochs(count)


def by_the_script(sampler, count):
    for epoch in range(sampler.epoch, count):
        sampler.set_epoch(epoch)
        yield epoch


def train(
    folder, count, *, validate=lambda _: None, epochs=by_the_sampler, afterwards=lambda: None
):
    """Return how often the scheduler has stepped, over all starts of the job."""
    dataset = torch.ones(4 * STEPS_AN_EPOCH, 1)
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        sampler = es.DistributedSampler(manager, dataset, batch_size=4)
        loader = DataLoader(dataset, batch_sampler=sampler)
        es.Checkpointer(manager, folder, every_steps=len(loader))
        manager.start_step()
        for _ in epochs(sampler, count):
            for x in sampler.batches(loader):
                make_step(model, optimizer, x)
            validate(manager)
            scheduler.step()
        afterwards()
    return scheduler.last_epoch


def average_a_loss(manager):
    manager.allreduce(torch.ones(1)).wait()


@pytest.mark.parametrize(
    "script",
    [
        {},
        pytest.param({"validate": average_a_loss}, marks=pytest.mark.soak),
        pytest.param({"epochs": by_the_script}, marks=pytest.mark.soak),
    ],
    ids=["plain", "with a reduction", "with set_epoch"],
)
def test_a_job_that_resumes_between_two_epochs_has_stepped_its_scheduler(tmp_path, script):
    train(tmp_path, 2, **script)
    shutil.rmtree(tmp_path / f"step-{2 * STEPS_AN_EPOCH}")
    assert saved(tmp_path) == [STEPS_AN_EPOCH]
    assert train(tmp_path, 2, **script) == 2


@pytest.mark.soak
@pytest.mark.parametrize("epochs", [by_the_sampler, by_the_script])
def test_a_finished_job_that_gets_more_epochs_has_stepped_its_scheduler(tmp_path, epochs):
    train(tmp_path, 1, epochs=epochs)
    assert train(tmp_path, 2, epochs=epochs) == 2


@pytest.mark.soak
def test_the_checkpoint_of_the_last_epoch_does_not_wait_for_the_code_after_the_loop(tmp_path):
    def die_once_it_is_written():
        wait_until((tmp_path / f"step-{STEPS_AN_EPOCH}" / ".metadata").exists, 60.0)
        raise Crash

    with pytest.raises(Crash):
        train(tmp_path, 1, afterwards=die_once_it_is_written)
    assert train(tmp_path, 1) == 1

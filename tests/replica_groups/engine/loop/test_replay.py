"""After a stop at any place and a resume, the script's objects are those of an undisturbed run."""

import copy
import itertools
import shutil

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import sgd, wrap
from tests.support.variants import with_quick

EPOCHS = 2
BATCHES = 4
DATA = torch.randn(2 * BATCHES * 4, 3, generator=torch.Generator().manual_seed(0))


class Script:
    """What the loops below share. They call `point` wherever a signal might come."""

    def __init__(self, manager, group, folder, stops_at):
        self.manager = manager
        self.group = group
        self.net = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
        nn.init.ones_(self.net[0].weight)
        nn.init.zeros_(self.net[0].bias)
        self.average = copy.deepcopy(self.net[0]).requires_grad_(False)
        self.model, self.optimizer = wrap(manager, self.net, sgd(self.net, momentum=0.9))
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.counts = {"batches": 0, "steps": 0, "validations": 0, "epochs": 0}
        manager.register("average", self.average)
        manager.register_state_dict_fn("counts", self.counts.update, lambda: self.counts)
        es.Checkpointer(manager, folder)
        self.sampler = es.DistributedSampler(manager, DATA, batch_size=8 // manager.world_size)
        self.loader = DataLoader(DATA, batch_sampler=self.sampler)
        self.points = 0
        self._stops_at = stops_at

    def point(self):
        self.points += 1
        if self.points == self._stops_at:
            self.manager.drain()

    def backward(self, x):
        self.counts["batches"] += 1
        self.point()
        self.model(x).sub(x[:, :2]).square().mean().backward()

    def step(self):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.average.weight.lerp_(self.net[0].weight.detach(), 0.5)
        self.reduce()
        self.counts["steps"] += 1

    def reduce(self):
        self.point()
        self.manager.allreduce(torch.ones(1)).wait()

    def epochs(self):
        for _ in self.sampler.epochs(EPOCHS):
            self.counts["epochs"] += 1
            yield
            self.scheduler.step()
            self.reduce()
            self.reduce()
            self.counts["validations"] += 1

    def result(self):
        return {
            **self.counts,
            "job": self.manager.current_step(),
            "rate": self.optimizer.param_groups[0]["lr"],
            "average": self.average.weight.tolist(),
            "weights": self.net[0].weight.tolist(),
            "passes": int(self.net[1].num_batches_tracked),
        }


def by_batches(script):
    for _ in script.epochs():
        for x in script.sampler.batches(script.loader):
            script.backward(x)
            script.step()


def with_accumulation(script):
    for _ in script.epochs():
        for x in script.sampler.batches(script.loader):
            for half in x.chunk(2):
                script.backward(half)
            script.step()


def several_steps_in_an_iteration(script):
    for step in script.manager.steps(6):
        script.counts["epochs"] += 1
        for update in range(3):
            script.backward(DATA[step + update + script.group :][:4])
            script.step()
        script.counts["validations"] += 1


LOOPS = [by_batches, with_accumulation, several_steps_in_an_iteration]


def run(loop, folder, groups, stops_at=None):
    """Return the first group's Script, with its result if the job has come to its end."""
    scripts = {}

    def train(manager, group):
        script = scripts[group] = Script(manager, group, folder, stops_at)
        script.final = None
        loop(script)
        script.final = script.result()

    def in_group(manager, group):
        try:
            train(manager, group)
        except es.GroupDrained as drained:
            manager.__exit__(None, drained, None)

    # Each start counts its own points, and the groups share `scripts`.
    ignore = ["script.points", "scripts"]
    if groups == 1:
        with es.Manager(ignore=ignore) as manager:
            in_group(manager, 0)
    else:
        run_groups(groups, in_group, ignore=ignore)
    return scripts[0]


@pytest.mark.parametrize("loop", with_quick(LOOPS, by_batches))
@pytest.mark.parametrize("stride", [5, pytest.param(1, marks=pytest.mark.soak)])
def test_a_stop_anywhere_and_a_resume_give_what_an_undisturbed_run_gives(loop, stride, tmp_path):
    undisturbed = run(loop, tmp_path / "undisturbed", 1)
    for point in range(2, undisturbed.points, stride):
        run(loop, tmp_path / str(point), 1, stops_at=point)
        assert run(loop, tmp_path / str(point), 1).final == undisturbed.final, point


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "loop", [by_batches, *(pytest.param(it, marks=pytest.mark.soak) for it in LOOPS[1:])]
)
def test_each_object_has_one_update_for_each_step_after_many_short_allocations(loop, tmp_path):
    undisturbed = run(loop, tmp_path / "undisturbed", 2).final
    for points in itertools.count(3):
        if (final := run(loop, tmp_path / "job", 2, stops_at=points).final) is not None:
            break
    # One group may leave a step before the other, so the weights differ.
    names = ("batches", "steps", "validations", "epochs", "job", "rate")
    assert [final[name] for name in names] == [undisturbed[name] for name in names]


def test_a_loop_without_tops_resumes_with_no_replay_that_would_set_its_objects_back(tmp_path):
    def train(folder, stop):
        torch.manual_seed(0)
        net = nn.Linear(3, 1)
        progress = {"steps": 0}
        with es.Manager() as manager:
            model, optimizer = wrap(manager, net, torch.optim.Adam(net.parameters()))
            manager.register("progress", progress)
            es.Checkpointer(manager, folder, every_steps=3)
            while manager.current_step() < stop:
                manager.start_step()
                optimizer.zero_grad()
                model(DATA).square().mean().backward()
                optimizer.step()
                progress["steps"] += 1
        return progress, net.weight.tolist()

    train(tmp_path / "stopped", 4)
    # A kill leaves no last checkpoint.
    shutil.rmtree(tmp_path / "stopped/step-4")
    assert train(tmp_path / "stopped", 10) == train(tmp_path / "whole", 10)

"""A training script with any habits. It calls `point()` wherever a fault may strike."""

import contextlib
import copy

import torch
from torch import nn
from torch.utils.data import DataLoader

import everstep as es

EPOCHS = 3
# Each group has this many batches in an epoch.
BATCHES = 6
BATCH_SIZE = 2
GROUPS = 2
DATA = torch.randn(
    GROUPS * BATCHES * BATCH_SIZE,
    3,
    dtype=torch.float64,
    generator=torch.Generator().manual_seed(0),
)


class Trainee:
    """One model with its optimizer."""

    def __init__(self, manager, habits, name):
        self.net = nn.Sequential(nn.Linear(3, 2), nn.Tanh(), nn.Linear(2, 1)).double()
        for index, parameter in enumerate(self.net.parameters()):
            parameter.data.copy_(
                torch.linspace(-1, 1 + index, parameter.numel()).view_as(parameter)
            )
        self.model = self.net
        if habits.is_wrapped:
            self.model = es.DistributedDataParallel(manager, self.net)
        else:
            manager.register(f"{name} model", self.net)
        sgd = torch.optim.SGD(self.net.parameters(), lr=0.05, momentum=0.5)
        self.optimizer = es.Optimizer(manager, sgd)


class Script:
    def __init__(self, manager, habits, group, point):
        self.manager = manager
        self.habits = habits
        self.group = group
        self.point = point
        self.trainees = [Trainee(manager, habits, name) for name in "ab"[: habits.optimizers]]
        first = self.trainees[0]
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(first.optimizer, 0.9)
        self.average = None
        if habits.has_average:
            self.average = copy.deepcopy(first.net[0]).requires_grad_(False)
        self.counts = dict.fromkeys(("heads", "batches", "steps", "validations", "tails"), 0)
        self.counts |= {"steps in epoch": 0, "steps in all epochs": 0, "best": 0.0}
        if habits.registers:
            manager.register("counts", self.counts)
            if habits.has_average:
                manager.register("average", self.average)
        self.sampler = None
        self.has_step_aborted = False

    def train(self):
        manager = self.manager
        match self.habits.loop:
            case "steps":
                for step in manager.steps(EPOCHS * BATCHES):
                    for index in range(self.habits.accumulates):
                        self.iterate(index, DATA[(step + index + self.group) % 20 :][:BATCH_SIZE])
            case "shards":
                shards = [it.split(BATCH_SIZE) for it in DATA.repeat(2, 1).chunk(6)]
                for index, batch in enumerate(es.ShardedLoader(manager, shards, list)):
                    self.iterate(index, batch)
            case "sampler" | "exact":
                self.train_with_sampler()
            case "sampler in range":
                sampler = es.DistributedSampler(manager, DATA, batch_size=BATCH_SIZE)
                for epoch in range(EPOCHS):
                    sampler.set_epoch(epoch)
                    batches = sampler.batches(DataLoader(DATA, batch_sampler=sampler))
                    for index, batch in enumerate(batches):
                        self.iterate(index, batch, epoch)

    @contextlib.contextmanager
    def epoch(self):
        self.counts["heads"] += 1
        self.counts["steps in epoch"] = 0
        if self.habits.schedule == "head":
            self.scheduler.step()
        self.loss = None
        self.point()
        yield
        # As in most scripts, these lines fail after an epoch without an iteration.
        self.loss.item()
        if self.habits.validates == "between":
            self.validate()
        if self.habits.schedule == "tail":
            self.scheduler.step()
        self.counts["steps in all epochs"] += self.counts["steps in epoch"]
        self.counts["tails"] += 1

    def train_with_sampler(self):
        is_exact = self.habits.loop == "exact"
        options = {"global_batch_size": 2 * BATCH_SIZE, "exact": True} if is_exact else {}
        sampler = es.DistributedSampler(self.manager, DATA, batch_size=BATCH_SIZE, **options)
        self.sampler = sampler
        loader = DataLoader(DATA, batch_sampler=sampler)
        steps_in_epoch = 4 // self.habits.accumulates * self.habits.optimizers
        for epoch in sampler.epochs(EPOCHS):
            with self.epoch():
                for index, drawn in enumerate(
                    (sampler.steps if is_exact else sampler.batches)(loader)
                ):
                    has_stepped = self.iterate(index, drawn, epoch)
                    # This also holds after a step that has aborted, and in a replay.
                    is_enough = self.manager.current_step() >= (epoch + 1) * steps_in_epoch
                    if self.habits.breaks and has_stepped and is_enough:
                        break

    def iterate(self, index, drawn, epoch=0):
        """Train on a batch, or on an exact step's batches. Return whether that has made a step."""
        habits = self.habits
        is_first = index % habits.accumulates == 0
        is_last = (index + 1) % habits.accumulates == 0
        self.counts["batches"] += 1
        # With two optimizers, only the first accumulates.
        for trainee in self.trainees if is_last else self.trainees[:1]:
            clears = is_first or trainee is not self.trainees[0]
            self.passes(trainee, drawn, epoch, clears=clears, is_last=is_last)
            if is_last and self.step(trainee) and trainee is self.trainees[0]:
                self.after_step()
        if is_last and habits.reduces_loss:
            self.point()
            self.manager.allreduce(self.loss.detach().clone()).wait()
        if is_last and habits.validates == "within" and self.manager.current_step() % 3 == 0:
            self.validate()
        return is_last

    def passes(self, trainee, drawn, epoch, *, clears, is_last):
        habits = self.habits
        if clears and habits.zero_grad == "first":
            trainee.optimizer.zero_grad()
        skips_sync = habits.is_wrapped and habits.has_no_sync and not is_last
        for number, batch in enumerate(drawn if habits.loop == "exact" else [drawn]):
            self.point()
            with trainee.model.no_sync() if skips_sync else contextlib.nullcontext():
                self.loss = (trainee.model(batch) - epoch).square().mean()
                if clears and habits.zero_grad == "between" and number == 0:
                    trainee.optimizer.zero_grad()
                self.loss.backward()

    def step(self, trainee):
        if not self.habits.is_wrapped:
            for parameter in trainee.net.parameters():
                self.manager.allreduce(parameter.grad).wait()
        self.point()
        result = trainee.optimizer.step()
        self.has_step_aborted |= not result
        if self.habits.zero_grad == "last":
            trainee.optimizer.zero_grad()
        return result

    def after_step(self):
        self.point()
        if self.habits.has_average:
            self.average.weight.lerp_(self.trainees[0].net[0].weight.detach(), 0.5)
        self.counts["steps"] += 1
        self.counts["steps in epoch"] += 1
        if self.habits.schedule == "step":
            self.scheduler.step()

    def validate(self):
        net = self.trainees[0].net.eval()
        with torch.no_grad():
            for batch in DATA.chunk(2):
                self.point()
                self.manager.allreduce(net(batch).sum()).wait()
        net.train()
        score = self.manager.evaluate(list(DATA.chunk(3)), lambda batch: net(batch).sum().abs())
        self.counts["best"] = max(self.counts["best"], score.item())
        self.counts["validations"] += 1

    def result(self):
        weights = [it for trainee in self.trainees for it in trainee.net.parameters()]
        return {
            **self.counts,
            "job": self.manager.current_step(),
            "schedule": self.scheduler.last_epoch,
            "rate": self.trainees[0].optimizer.param_groups[0]["lr"],
            "average": self.average.weight.flatten().tolist() if self.habits.has_average else [],
            "weights": torch.cat([it.detach().flatten() for it in weights]).tolist(),
        }

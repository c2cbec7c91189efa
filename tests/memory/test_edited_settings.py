"""An edited setting applies. These tests load within one process, and test_schedules.py runs jobs."""

import functools

import msgspec
import pytest
import torch
from torch.optim import lr_scheduler as lrs

from everstep.errors import StateMismatch
from everstep.memory.loaded_tensors import LoadedTensors
from everstep.memory.resuming.adapted_lengths import adapted_length
from everstep.memory.resuming.epoch_length import EpochLength, EpochPosition
from everstep.memory.resuming.optimization import optimization_in
from everstep.memory.resuming.script_changes import ScriptChanges
from everstep.memory.state_files import read_state
from everstep.state.objects import Objects
from everstep.state.setting_edits import Length, SettingEdits, SettingsRecord
from tests.memory.states import saved, views


class Job:
    """Builds an optimizer with a schedule, and resumes from the job `after`."""

    def __init__(
        self, schedule=None, after=None, *, own=False, change=None, is_restart=False, **settings
    ):
        model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.AdamW(model.parameters(), **{"lr": 0.1} | settings)
        self.group = self.optimizer.param_groups[0]
        made = schedule(self.optimizer) if schedule else []
        self.schedulers = made if isinstance(made, list) else [made]
        named = dict(zip(("scheduler", "second"), self.schedulers, strict=False))
        self.objects = Objects({"model": model, "optimizer": self.optimizer, **named})
        if own:
            self._load(after)
        self.edits = SettingEdits(optimization_in)
        self.edits.adopt(self.objects.by_name)
        self.log = ""
        if after is not None:
            self._resume(after, change, is_restart)

    def _resume(self, after, change, is_restart):
        changes = ScriptChanges(self.objects, LoadedTensors())
        self._load(after)
        changes.note_restored({})
        if change:
            change(self)
        changes.find({})
        self._load(after)
        changes.put_back()
        self.edits.complete_load(after.record, changes.settings())
        if not is_restart:
            self.log = self.edits.describe_unknown() + self.edits.apply(may_have_new_function=True)
            self.edits.advance({})

    def _load(self, job):
        self.objects.load(read_state(job.files, self.objects.state(()), self.objects.dicts()))

    def train(self, steps):
        self.rates = []
        for _ in range(steps):
            self.rates.append(float(self.group["lr"]))
            for parameter in self.group["params"]:
                parameter.grad = torch.ones_like(parameter)
            self.optimizer.step()
            for it in self.schedulers:
                it.step(1.0) if isinstance(it, lrs.ReduceLROnPlateau) else it.step()
        self.files = views(saved(self.objects.by_name))
        encoded = msgspec.msgpack.encode(self.edits.record())
        self.record = msgspec.msgpack.decode(encoded, type=SettingsRecord)
        return self


def warm_cosine(optimizer, length):
    parts = [lrs.LinearLR(optimizer, 0.1, total_iters=3), lrs.CosineAnnealingLR(optimizer, length)]
    return lrs.SequentialLR(optimizer, parts, [3])


SCHEDULES = {
    "cosine": lambda it, length: lrs.CosineAnnealingLR(it, length, eta_min=1e-4),
    "sequence": warm_cosine,
    "chain": lambda it, length: lrs.ChainedScheduler(
        [lrs.LinearLR(it, 0.1, total_iters=3), lrs.CosineAnnealingLR(it, length)]
    ),
    "milestones": lambda it, length: lrs.MultiStepLR(it, [length // 2, length - 2]),
    "cycle": lambda it, length: lrs.OneCycleLR(it, float(it.defaults["lr"]), length + 1),
    "restarts": lambda it, length: lrs.CosineAnnealingWarmRestarts(it, length // 3, 2),
    "function": lambda it, length: lrs.LambdaLR(it, lambda step: 1 - step / length),
}


def schedule(name, length=10):
    return functools.partial(SCHEDULES[name], length=length)


@pytest.mark.parametrize(
    "number", [float, pytest.param(torch.tensor, marks=pytest.mark.soak(release=True))]
)
@pytest.mark.parametrize(("length", "rate"), [(10, 0.1), (20, 0.1), (10, 0.02)])
@pytest.mark.parametrize("name", SCHEDULES)
def test_the_next_jobs_have_the_rates_of_their_own_schedule(name, length, rate, number):
    first = Job(schedule(name), lr=number(0.1)).train(7)
    second = Job(schedule(name, length), first, lr=number(rate)).train(1)
    third = Job(schedule(name, length), second, lr=number(rate)).train(2)

    undisturbed = Job(schedule(name, length), lr=number(rate)).train(10)
    assert second.rates + third.rates == undisturbed.rates[7:]
    assert (bool(second.log), third.log) == ((length, rate) != (10, 0.1), "")


def test_the_log_has_both_values():
    job = Job(schedule("cosine", 20), Job(schedule("cosine")).train(2), weight_decay=0.5)

    assert job.group["weight_decay"] == 0.5
    assert "optimizer.weight_decay=0.5 (the checkpoint has 0.01)" in job.log
    assert "scheduler.T_max=20 (the checkpoint has 10)" in job.log


def test_on_a_plateau_an_edited_rate_is_a_factor_that_applies_once():
    def plateau(patience):
        return lambda it: lrs.ReduceLROnPlateau(it, factor=0.5, patience=patience)

    first = Job(plateau(0)).train(3)
    second = Job(plateau(9), first, lr=0.01).train(2)
    third = Job(plateau(9), second, lr=0.01).train(1)

    assert second.rates + third.rates == pytest.approx([0.0025] * 3)


def test_a_restart_applies_no_edit_and_leaves_it_to_the_next_job():
    restarted = Job(None, Job().train(1), lr=0.5, is_restart=True).train(1)

    assert restarted.rates + Job(None, restarted, lr=0.5).train(1).rates == [0.1, 0.5]


def test_a_script_that_has_loaded_its_own_checkpoint_has_edited_nothing():
    first = Job()
    first.group["lr"] = 0.05
    second = Job(None, first.train(1), own=True).train(1)
    third = Job(None, second).train(1)

    assert (second.rates + third.rates, second.log + third.log) == ([0.05, 0.05], "")


def test_a_rate_that_is_set_after_restore_is_not_scaled_even_if_it_was_loaded():
    first = Job()
    first.group["lr"] = 0.05
    second = Job(None, first.train(1), change=lambda job: job.group.update(lr=0.05), lr=0.05)

    assert second.group["lr"] == 0.05


def lower(job):
    job.group["lr"] /= 10
    for it in getattr(job.schedulers[0], "_schedulers", job.schedulers):
        it.base_lrs = [rate / 10 for rate in it.base_lrs]


@pytest.mark.parametrize("number", [float, torch.tensor])
@pytest.mark.parametrize("name", ["function", "sequence"])
def test_a_rate_that_is_lowered_after_restore_stays_lowered(name, number):
    first = Job(schedule(name), lr=number(0.1)).train(2)
    second = Job(schedule(name), first, change=lower, lr=number(0.3)).train(3)
    longer = Job(schedule(name, 20), second, lr=number(0.3)).train(3)

    assert second.rates == pytest.approx(Job(schedule(name), lr=0.01).train(5).rates[2:])
    assert longer.rates == pytest.approx(Job(schedule(name, 20), lr=0.01).train(8).rates[5:])


def test_two_schedulers_take_an_edited_rate_and_refuse_an_edited_length():
    def both(length):
        return lambda it: [lrs.ExponentialLR(it, 0.9), lrs.CosineAnnealingLR(it, length)]

    first = Job(both(10)).train(4)
    expected = Job(both(10), lr=0.2).train(6).rates[4:]
    assert Job(both(10), first, lr=0.2).train(2).rates == pytest.approx(expected)
    with pytest.raises(StateMismatch, match=r"second.T_max=20 .* single scheduler"):
        Job(both(20), first)


def test_an_edit_for_which_the_optimizer_lacks_state_is_refused():
    with pytest.raises(StateMismatch, match="amsgrad was off"):
        Job(None, Job().train(1), amsgrad=True)


def test_without_a_record_a_schedule_is_compared_with_the_loaded_one_and_a_rate_is_named():
    first = Job(schedule("cosine")).train(4)
    first.record = None
    expected = Job(schedule("cosine", 20)).train(6).rates[4:]
    assert Job(schedule("cosine", 20), first).train(2).rates == expected

    plain = Job().train(1)
    plain.record = None
    job = Job(None, plain, lr=0.3)
    assert (job.group["lr"], job.log) == (0.1, "optimizer.lr=0.3 (the checkpoint has 0.1)")


@pytest.mark.parametrize(
    ("width", "step_sizes", "ratios"),
    [
        pytest.param(4, [2, 2], [2, 2], id="half the batch"),
        pytest.param(4, [4, 4], [1, 1], id="made up for by the accumulation"),
        pytest.param(4, [1, 2, 2], [2, 2, 2], id="resumed within a step"),
        pytest.param(8, [1, 1], [1, 2], id="half the accumulation"),
        pytest.param(8, [4, 2, 2], [1, 1, 1], id="a step that the scaler has skipped"),
    ],
)
def test_the_steps_in_an_epoch_are_measured_after_a_resume(width, step_sizes, ratios):
    epochs = EpochLength()
    epochs.position = EpochPosition(loop=1, epochs=1, length=20, index=4, width=8, accumulation=2)
    epochs.expect(may_be_edited=True)
    epochs.begin_loop(EpochPosition(loop=1, epochs=1, length=160 // width, width=width))
    index, measured = 32 // width, []
    for size in step_sizes:
        for _ in range(size):
            epochs.note_batch(index, is_kept=True)
            index += 1
        epochs.measure(is_schedule_edited=False)
        measured.append(epochs.ratios.steps)
        epochs.note_step()

    assert (measured, epochs.saved) == (ratios, None)


@pytest.mark.parametrize("width", [8, 4])
def test_skipped_batches_belong_to_no_step(width):
    epochs = EpochLength()
    epochs.position = EpochPosition(loop=1, epochs=1, length=20, index=4, width=8, accumulation=1)
    epochs.expect(may_be_edited=True)
    epochs.begin_loop(EpochPosition(loop=1, epochs=1, length=160 // width, width=width))
    first = 32 // width
    for index in (first, first + 2):
        epochs.note_batch(index, is_kept=False)
        epochs.note_batch(index + 1, is_kept=True)
        epochs.measure(is_schedule_edited=True)
        assert epochs.ratios.steps == 8 / width
        epochs.note_step()

    assert (epochs.position.index, epochs.position.accumulation) == (first + 4, 1)


@pytest.mark.parametrize(
    ("built", "former", "ranks_ratio", "stop_ratio", "chosen"),
    [
        pytest.param(199, 100, 2, 1, 100, id="half the ranks"),
        pytest.param(600, 100, 2, 3, 300, id="and more epochs"),
        pytest.param(300, 100, 2, 3, 300, id="a length that does not depend on the ranks"),
        pytest.param(600, 200, 1, 3, 300, id="more epochs after a resize"),
    ],
)
def test_an_adapted_accumulation_keeps_the_schedule_at_the_trainings_length(
    built, former, ranks_ratio, stop_ratio, chosen
):
    assert adapted_length(Length("T_max", built, former, 100), ranks_ratio, stop_ratio) == chosen


def test_a_length_that_follows_from_neither_the_ranks_nor_the_training_is_refused():
    with pytest.raises(StateMismatch, match="T_max=500 in place of 100"):
        adapted_length(Length("T_max", 500, 100, 100), 2, 1)

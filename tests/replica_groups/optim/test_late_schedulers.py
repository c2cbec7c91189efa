"""A schedule continues after a resume or a rejoin, wherever the script makes its scheduler."""

import logging

import pytest
import torch
from torch.optim import lr_scheduler

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, sgd, wrap
from tests.support.kit.rejoins import said, with_a_rejoin

X = torch.zeros(1, 1)
STOP = 6
END = 10


def warm_up(optimizer):
    return lr_scheduler.LambdaLR(optimizer, lambda count: min(1.0, (count + 1) / 20))


def linear(optimizer):
    return lr_scheduler.LinearLR(optimizer, 0.1, total_iters=8)


def one_cycle(optimizer):
    return lr_scheduler.OneCycleLR(optimizer, 1.0, total_steps=1_000_000)


def sequence(optimizer):
    parts = [linear(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.5)]
    return lr_scheduler.SequentialLR(optimizer, parts, milestones=[8])


def chain(optimizer):
    return lr_scheduler.ChainedScheduler([linear(optimizer), lr_scheduler.StepLR(optimizer, 4)])


def settings(optimizer):
    group = optimizer.param_groups[0]
    return float(group["lr"]), group["momentum"]


class Training:
    """One start of a script with an es.Optimizer. It notes the settings of each update."""

    def __init__(self, manager):
        self.manager = manager
        self.model, self.optimizer = wrap(manager, torch.nn.Linear(1, 1))
        self.used = []

    def step(self):
        result = make_step(self.model, self.optimizer, X)
        self.used.append(settings(self.optimizer))
        return result


def start(folder, script, steps, kind=Training):
    with es.Manager(ignore=["training.used"]) as manager:
        training = kind(manager)
        es.Checkpointer(manager, folder)
        script(training, steps)
    return training.used


def assert_resumes(folder, script, stops=(STOP,), kind=Training):
    """Fail unless a job that is stopped and resumed makes the updates of an undisturbed one."""
    undisturbed = start(folder / "undisturbed", script, END, kind)
    assert len(set(undisturbed)) > 1
    starts = [start(folder / "resumed", script, steps, kind) for steps in (*stops, END)]
    assert [each for used in starts for each in used] == undisturbed


def train_with(scheduler, training, steps):
    for _ in training.manager.steps(steps):
        training.step()
        scheduler.step()


def after(look, make):
    def script(training, steps):
        look(training.manager)
        train_with(make(training.optimizer), training, steps)

    return script


# ---- made before the first vote


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(warm_up, marks=pytest.mark.soak(release=True)),
        pytest.param(linear, marks=pytest.mark.soak(release=True)),
        pytest.param(one_cycle, marks=pytest.mark.soak(release=True)),
        sequence,
        pytest.param(chain, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_scheduler_that_is_made_after_a_look_at_the_step_resumes(make, tmp_path, caplog):
    assert_resumes(tmp_path, after(es.Manager.current_step, make), stops=(3, STOP))
    assert not said(caplog, "LR ", logging.WARNING)


def test_a_scheduler_that_is_made_after_start_step_resumes(tmp_path):
    assert_resumes(tmp_path, after(es.Manager.start_step, linear))


@pytest.mark.parametrize(
    "looks", [(True, False), pytest.param((False, True), marks=pytest.mark.soak(release=True))]
)
def test_a_script_may_gain_or_lose_its_look_at_the_step_between_two_starts(looks, tmp_path):
    first, second = (after(es.Manager.current_step if it else id, linear) for it in looks)
    resumed = start(tmp_path / "resumed", first, STOP) + start(tmp_path / "resumed", second, END)
    assert resumed == start(tmp_path / "undisturbed", first, END)


@pytest.mark.parametrize("join", ["run_along", "wait"])
def test_a_group_that_rejoins_takes_over_a_scheduler_that_it_makes_after_joining(join, caplog):
    def script(run):
        training = Training(run.manager)
        run.manager.current_step()
        scheduler = one_cycle(training.optimizer)
        while run.manager.current_step() < run.end:
            run.note(training.step())
            scheduler.step()
        return scheduler.last_epoch

    stayed, rejoined = with_a_rejoin(script, join=join)
    assert rejoined.seen == stayed.seen
    assert not said(caplog, "would step with")


def test_every_group_resumes_a_scheduler_that_none_has_made_when_they_meet(tmp_path):
    def script(manager, _group, steps):
        training = Training(manager)
        es.Checkpointer(manager, tmp_path)
        manager.current_step()
        scheduler = linear(training.optimizer)
        train_with(scheduler, training, steps)
        return scheduler.last_epoch

    assert [run_groups(2, script, steps) for steps in (3, 5)] == [[3, 3], [5, 5]]


def test_an_aborted_step_does_not_advance_a_scheduler_that_was_made_after_joining():
    with es.Manager() as manager:
        training = Training(manager)
        manager.current_step()
        scheduler = linear(training.optimizer)
        for is_good in (True, False, True):
            if not is_good:
                manager.report_error(ValueError("a bad batch"))
            training.step()
            scheduler.step()
    assert scheduler.last_epoch == 2


def test_a_warm_up_that_has_ended_leaves_the_other_scheduler_its_interval_of_an_epoch():
    with es.Manager() as manager:
        training = Training(manager)
        per_epoch = lr_scheduler.StepLR(training.optimizer, 1)
        manager.current_step()
        train_with(linear(training.optimizer), training, 3)
        for is_good in (True, True, False):
            if not is_good:
                manager.report_error(ValueError("a bad batch"))
            training.step()
        per_epoch.step()
        training.step()
    assert per_epoch.last_epoch == 1


# ---- made in the loop


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize(
    "is_made_after_the_update", [pytest.param(False, marks=pytest.mark.soak(release=True)), True]
)
def test_the_scheduler_of_a_later_phase_resumes(is_made_after_the_update, tmp_path):
    def script(training, steps):
        scheduler = None
        for step in training.manager.steps(steps):
            if is_made_after_the_update:
                training.step()
            if step >= 2 and scheduler is None:
                scheduler = linear(training.optimizer)
            if not is_made_after_the_update:
                training.step()
            if scheduler is not None:
                scheduler.step()

    assert_resumes(tmp_path, script, stops=(4, STOP))


def test_a_scheduler_that_the_resumed_script_does_not_make_is_named(tmp_path, caplog):
    def script(training, steps):
        scheduler = None
        for step in training.manager.steps(steps):
            if step == 2:
                scheduler = linear(training.optimizer)
            training.step()
            if scheduler is not None:
                scheduler.step()

    start(tmp_path, script, STOP)
    start(tmp_path, script, END)
    (line,) = said(caplog, "LinearLR", logging.ERROR)
    assert "count 4" in line


def test_a_scheduler_whose_state_cannot_be_saved_is_named_and_the_job_continues(tmp_path, caplog):
    def with_a_function(optimizer):
        scheduler = linear(optimizer)
        scheduler.report = print
        return scheduler

    script = after(es.Manager.current_step, with_a_function)
    assert [len(start(tmp_path, script, steps)) for steps in (STOP, END)] == [STOP, END - STOP]
    assert "report" in said(caplog, "LinearLR", logging.ERROR)[0]


# ---- scripts that look after their schedules by themselves


def from_last_epoch(training):
    count = training.manager.current_step()
    return lr_scheduler.LambdaLR(training.optimizer, lambda it: 1 / (it + 1), last_epoch=count - 1)


def fast_forwarded(training):
    count = training.manager.current_step()
    scheduler = warm_up(training.optimizer)
    for _ in range(count):
        scheduler.step()
    return scheduler


def with_an_offset(training):
    offset = training.manager.current_step()
    factors = [0.1, 0.5, 1, 1, 1, 1, 1, 1, 0.5, 0.2, 0.1]
    return lr_scheduler.LambdaLR(training.optimizer, lambda count: factors[offset + count])


def registered(training):
    training.manager.current_step()
    scheduler = linear(training.optimizer)
    training.manager.register("scheduler", scheduler)
    return scheduler


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize(
    "make",
    [
        from_last_epoch,
        pytest.param(fast_forwarded, marks=pytest.mark.soak(release=True)),
        pytest.param(with_an_offset, marks=pytest.mark.soak(release=True)),
        pytest.param(registered, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_scheduler_that_the_script_brings_to_the_step_is_not_advanced_twice(
    make, tmp_path, caplog
):
    def script(training, steps):
        train_with(make(training), training, steps)

    assert_resumes(tmp_path, script, stops=(1, 3, STOP))
    assert not said(caplog, "LR ", logging.WARNING)


def test_a_phase_that_begins_at_the_resume_does_not_get_the_state_of_the_one_before(tmp_path):
    def script(training, steps):
        for step in training.manager.steps(steps):
            if step == 0:
                scheduler = linear(training.optimizer)
            if step == STOP:
                scheduler = lr_scheduler.LinearLR(training.optimizer, 1.0, 0.0, total_iters=4)
            training.step()
            scheduler.step()

    assert_resumes(tmp_path, script)


@pytest.mark.parametrize("stop", [STOP, STOP + 1])
def test_a_scheduler_that_is_made_for_each_cycle_continues_within_a_cycle_only(stop, tmp_path):
    def script(training, steps):
        scheduler = None
        for step in training.manager.steps(steps):
            if scheduler is None or step % 3 == 0:
                scheduler = warm_up(training.optimizer)
            training.step()
            scheduler.step()

    assert_resumes(tmp_path, script, stops=(stop,))


def test_a_second_cycle_that_is_taken_for_the_first_is_told_to_delete_its_scheduler(
    tmp_path, caplog
):
    caplog.set_level(logging.INFO, "everstep")

    def script(training, steps, *, deletes=False):
        for step in training.manager.steps(steps):
            if step % 3 == 0:
                scheduler = warm_up(training.optimizer)
            training.step()
            scheduler.step()
            if deletes and step % 3 == 2:
                del scheduler

    start(tmp_path / "kept", script, 3)
    start(tmp_path / "kept", script, 6)
    assert said(caplog, "`del scheduler`")
    assert_resumes(tmp_path, lambda *given: script(*given, deletes=True), stops=(3,))


def test_a_scheduler_that_the_last_epoch_has_deleted_is_not_in_the_last_checkpoint(tmp_path):
    def script(training, epochs):
        sampler = es.DistributedSampler(training.manager, range(3), batch_size=1)
        for _ in sampler.epochs(epochs):
            scheduler = warm_up(training.optimizer)
            for _ in sampler.batches(torch.utils.data.DataLoader(range(3), batch_sampler=sampler)):
                training.step()
                scheduler.step()
            del scheduler

    assert_resumes(tmp_path, script, stops=(1,))


def test_a_warm_up_that_the_script_has_dropped_is_not_missed(tmp_path, caplog):
    def script(training, steps):
        if training.manager.current_step() < 3:
            train_with(linear(training.optimizer), training, 3)
        for _ in training.manager.steps(steps):
            training.step()

    assert_resumes(tmp_path, script)
    assert not said(caplog, "LR ", logging.WARNING)


def test_a_checkpoint_without_the_scheduler_opens_and_the_new_beginning_is_named(tmp_path, caplog):
    def without_scheduler(training, steps):
        for _ in training.manager.steps(steps):
            training.step()

    start(tmp_path, without_scheduler, STOP)
    assert len(start(tmp_path, after(es.Manager.current_step, linear), END)) == END - STOP
    assert len(said(caplog, "LinearLR begins", logging.WARNING)) == 1


@pytest.mark.parametrize("has_it_first", [False, True])
def test_a_scheduler_that_is_made_before_joining_must_be_the_jobs(has_it_first, tmp_path):
    def script(training, steps):
        scheduler = linear(training.optimizer) if has_it_first == (steps == STOP) else None
        for _ in training.manager.steps(steps):
            training.step()
        return scheduler

    start(tmp_path, script, STOP)
    with pytest.raises(es.ConfigError, match="with LinearLR 0"):
        start(tmp_path, script, END)


# ---- optimizers without es.Optimizer


class WithDiLoCo:
    """A step of it is one average, with two inner steps."""

    def __init__(self, manager):
        self.manager = manager
        self.net = torch.nn.Linear(1, 1)
        self.optimizer = self.inner = sgd(self.net)
        self.diloco = es.DiLoCo(manager, self.net, self.inner, sync_every=2)
        self.used = []

    def step(self):
        for _ in range(2):
            self.inner.zero_grad()
            self.net(X).sum().backward()
            result = self.diloco.step()
        self.used.append(settings(self.optimizer))
        return result


class WithOuterOptimizer(WithDiLoCo):
    def __init__(self, manager):
        super().__init__(manager)
        self.optimizer = self.diloco.outer_optimizer


class ByHand:
    def __init__(self, manager):
        self.manager = manager
        self.optimizer = sgd(torch.nn.Linear(1, 1))
        manager.register("optimizer", self.optimizer)
        self.used = []

    def step(self):
        assert self.manager.should_commit()
        self.optimizer.step()
        self.used.append(settings(self.optimizer))


@pytest.mark.parametrize(
    "look",
    [pytest.param(id, marks=pytest.mark.soak(release=True)), es.Manager.start_step],
    ids=["early", "late"],
)
@pytest.mark.parametrize(
    "kind",
    [WithDiLoCo, pytest.param(WithOuterOptimizer, marks=pytest.mark.soak(release=True)), ByHand],
)
def test_the_scheduler_of_a_plain_optimizer_resumes(kind, look, tmp_path, caplog):
    assert_resumes(tmp_path, after(look, linear), kind=kind)
    assert not said(caplog, "LR ", logging.WARNING)


def test_a_scheduler_of_diloco_that_the_script_registers_resumes(tmp_path):
    def script(training, steps):
        train_with(registered(training), training, steps)

    assert_resumes(tmp_path, script, kind=WithDiLoCo)


def test_a_group_that_rejoins_takes_over_the_scheduler_of_diloco():
    def script(run):
        training = WithDiLoCo(run.manager)
        scheduler = one_cycle(training.optimizer)
        while run.manager.current_step() < run.end:
            run.note(training.step())
            scheduler.step()
        return scheduler.last_epoch

    stayed, rejoined = with_a_rejoin(script, join="wait")
    assert rejoined.seen == stayed.seen

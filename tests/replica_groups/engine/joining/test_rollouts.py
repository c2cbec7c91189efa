"""A loop that begins with a pass without gradients, as PPO's does, gets trained weights for it."""

import threading

import pytest
import torch
from torch import nn

import everstep as es
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import sgd, wrap
from tests.support.kit.rejoins import DIES_AFTER, with_a_rejoin
from tests.support.waiting import wait_until

X = torch.ones(1)
OVER_GROUP = {"recovery_transport": "process_group"}


@pytest.fixture(autouse=True)
def _nothing_is_chosen(monkeypatch):
    monkeypatch.delenv("EVERSTEP_JOIN", raising=False)


def counter(manager, **settings):
    """Return a model whose output is the number of its updates, and a function that updates it."""
    net = nn.Sequential(nn.Linear(1, 1, bias=False))
    nn.init.zeros_(net[0].weight)
    model, optimizer = wrap(manager, net, sgd(net, lr=1.0, **settings))

    def update():
        optimizer.zero_grad()
        (-model(X).sum()).backward()
        return optimizer.step()

    return model, update


@torch.no_grad()
def play(module):
    return round(module(X).item())


def ppo(run):
    model, update = counter(run.manager)
    rollouts = []
    while not run.life.steps or run.life.steps[-1][0] < run.end:
        rollouts.append(play(model.module[0]))
        run.note(update())
    return rollouts


@pytest.mark.parametrize(
    ("join", "on"),
    [
        (None, None),
        ("wait", None),
        pytest.param(None, Processes(ranks=2), marks=pytest.mark.soak(release=True)),
    ],
    ids=str,
)
def test_a_group_that_rejoins_plays_with_the_jobs_weights(join, on):
    rejoined = with_a_rejoin(ppo, join=join, on=on)[-1]
    assert rejoined.seen[0] >= DIES_AFTER
    assert not rejoined.catch_up_steps


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak(release=True))])
@pytest.mark.parametrize("options", [{"min_replicas": 2}, OVER_GROUP], ids=str)
def test_so_it_does_if_the_others_wait_for_it_or_have_another_transport(options, ranks):
    on = Processes(ranks=ranks) if ranks > 1 else None
    rejoined = with_a_rejoin(ppo_to_an_end, join=None, on=on, **options)[-1]
    assert rejoined.seen[0] >= DIES_AFTER


def ppo_to_an_end(run):
    """Below `min_replicas` no step lacks a group, so the group that has rejoined is waited for."""
    model, update = counter(run.manager, momentum=1e-9)
    rollouts = []
    while not run.life.steps or run.life.steps[-1][0] < run.end:
        with torch.inference_mode():
            rollouts.append(play(model))
        if run.note(update()).participants == 2 and run.life.steps[-1][0] > DIES_AFTER + 1:
            run.end_at(run.life.steps[-1][0] + 2)
    return rollouts


@pytest.mark.parametrize(
    "options", [{}, pytest.param(OVER_GROUP, marks=pytest.mark.soak(release=True))], ids=str
)
def test_a_validation_before_the_loop_makes_no_other_group_wait(options):
    def validates_for_long(run):
        model, update = counter(run.manager)
        if run.has_rejoined:
            play(model)
            run.mark("validating")
            wait_until(lambda: run.has_mark("trained on"), 60)
        steps_meanwhile = 0
        while not run.life.steps or run.life.steps[-1][0] < run.end:
            run.note(update())
            steps_meanwhile += run.has_mark("validating")
            if steps_meanwhile == 5:
                run.mark("trained on")

    assert len(with_a_rejoin(validates_for_long, join=None, **options)) == 2


def test_a_group_whose_setup_outlasts_the_jobs_start_plays_with_the_jobs_weights():
    has_started, has_trained, has_played = (threading.Event() for _ in range(3))

    def script(manager, group):
        model, update = counter(manager)
        if group == 1:
            has_started.set()
            assert has_trained.wait(60)
            rollout = play(model)
            has_played.set()
            return rollout
        assert has_started.wait(60)
        while not has_played.is_set():
            if update().step == 3:
                has_trained.set()
        return None

    settings = es.LighthouseSettings(port=0, join_timeout_s=0.1)
    with es.Lighthouse.in_thread(settings) as lighthouse:
        assert run_groups(2, script, lighthouse=lighthouse.address)[1] >= 3


def test_a_job_that_resumes_plays_with_its_checkpoints_weights(tmp_path):
    def script(manager, group):
        model, update = counter(manager)
        es.Checkpointer(manager, tmp_path)
        rollouts = []
        for _ in range(3):
            rollouts.append(play(model.module[0]))
            update()
        return rollouts

    assert run_groups(2, script) == [[0, 1, 2]] * 2
    assert run_groups(2, script) == [[3, 4, 5]] * 2


def test_a_pass_before_a_loop_that_marks_its_start_keeps_the_scripts_weights(tmp_path):
    def script(manager, group, steps):
        model, update = counter(manager)
        es.Checkpointer(manager, tmp_path)
        reference = play(model)
        for _ in manager.steps(steps):
            update()
        return reference, play(model)

    assert run_groups(1, script, 3) == [(0, 3)]
    assert run_groups(1, script, 5) == [(0, 5)]


@pytest.mark.filterwarnings("ignore:Using `torch.compile")
def test_a_new_jobs_setup_may_call_a_module_that_is_compiled_as_one_graph(tmp_path):
    def script(manager, group):
        encoder = torch.compile(nn.Sequential(nn.Linear(1, 1)), fullgraph=True, backend="eager")
        _, update = counter(manager)
        es.Checkpointer(manager, tmp_path)
        play(encoder)
        return update().step

    assert run_groups(1, script) == [1]

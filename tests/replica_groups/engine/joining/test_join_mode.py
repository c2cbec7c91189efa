"""Without `join=`, groups catch up unless the script may be one of release 0.2.0."""

import itertools
import logging

import pytest
import torch
from torch import nn

import everstep as es
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import DIES_AFTER, said, with_a_rejoin

# The processes are forked from a server that may have inherited a mode.
TWO_RANKS = Processes(ranks=2, environment={"EVERSTEP_JOIN": ""})
HINT = 'join="run_along"'
FETCH = "fetched the weights"
# The state of a net of this width is fetched before a group joins, if the group is to catch up.
WIDTH = 512


@pytest.fixture(autouse=True)
def _nothing_is_chosen(monkeypatch, caplog):
    monkeypatch.delenv("EVERSTEP_JOIN", raising=False)
    caplog.set_level(logging.DEBUG, "everstep")


def prints_the_step(run, model):
    run.manager.current_step()


def evaluates(run, model):
    with torch.no_grad():
        model(run.batch(4, WIDTH))


def probes_with_gradients(run, model):
    model(run.batch(4, WIDTH))


def does_nothing(run, model):
    pass


def over_steps(run, before=does_nothing):
    net = nn.Linear(WIDTH, WIDTH)
    model, optimizer = wrap(run.manager, net)
    before(run, model)
    for _ in run.manager.steps(1 << 40):
        if run.note(make_step(model, optimizer, run.batch(4, WIDTH))).step >= run.end:
            break
    return net.state_dict()


def as_for_0_2_0(run, before=does_nothing):
    net = nn.Linear(WIDTH, WIDTH)
    model, optimizer = wrap(run.manager, net)
    before(run, model)
    while run.manager.current_step() < run.end:
        result = run.note(make_step(model, optimizer, run.batch(4, WIDTH)))
        if result and not result.ran_along:
            assert run.manager.participating_rank() is not None
    return net.state_dict()


@pytest.mark.parametrize(
    "before",
    [
        pytest.param(does_nothing, marks=pytest.mark.soak(release=True)),
        pytest.param(prints_the_step, marks=pytest.mark.soak(release=True)),
        pytest.param(evaluates, marks=pytest.mark.soak(release=True)),
        probes_with_gradients,
    ],
)
def test_a_loop_over_steps_catches_up_whatever_comes_before_it(before, caplog):
    stayed, rejoined = with_a_rejoin(over_steps, before, join=None)
    stayed.assert_lost_no_step()
    assert rejoined.catch_up_steps
    assert_same_weights([stayed.seen, rejoined.seen])
    assert said(caplog, FETCH, logging.DEBUG)
    assert not said(caplog, HINT)


@pytest.mark.soak(release=True)
def test_all_ranks_catch_up_in_groups_that_join_before_their_loop_over_steps():
    lives = with_a_rejoin(over_steps, prints_the_step, join=None, on=TWO_RANKS)
    assert lives[2].catch_up_steps == lives[3].catch_up_steps != []
    assert_same_weights([life.seen for life in lives])


@pytest.mark.parametrize("before", [does_nothing, evaluates])
def test_any_other_loop_is_waited_for_and_gets_no_weights_before_it_joins(before, caplog):
    stayed, rejoined = with_a_rejoin(as_for_0_2_0, before, join=None)
    assert not rejoined.catch_up_steps
    assert_same_weights([stayed.seen, rejoined.seen])
    assert not said(caplog, FETCH, logging.DEBUG)
    assert len(said(caplog, HINT, logging.WARNING)) == 1


def test_any_loop_catches_up_in_automatic_groups(monkeypatch, caplog):
    monkeypatch.setenv("EVERSTEP_GROUPING", "automatic")
    _, rejoined = with_a_rejoin(as_for_0_2_0, join=None)
    assert rejoined.catch_up_steps
    assert not said(caplog, HINT)


@pytest.mark.parametrize(
    ("script", "join", "variable", "catches_up"),
    [
        (over_steps, "wait", "", False),
        pytest.param(over_steps, None, '"wait"\r', False, marks=pytest.mark.soak(release=True)),
        (as_for_0_2_0, "wait", "run_along", False),
        (as_for_0_2_0, "run_along", "wait", True),
        pytest.param(as_for_0_2_0, None, "run_along", True, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_choice_holds_and_gets_no_advice(script, join, variable, catches_up, monkeypatch, caplog):
    monkeypatch.setenv("EVERSTEP_JOIN", variable)
    _, rejoined = with_a_rejoin(script, prints_the_step, join=join)
    assert bool(rejoined.catch_up_steps) is catches_up
    assert not said(caplog, HINT)


def test_another_way_to_join_is_refused(monkeypatch):
    with pytest.raises(es.ConfigError, match="use 'run_along' or 'wait'"):
        es.Manager(join="later")
    monkeypatch.setenv("EVERSTEP_JOIN", "later")
    with pytest.raises(es.ConfigError, match="EVERSTEP_JOIN='later' is unknown"):
        es.Manager()


def dies_in_turn(manager, group, folder):
    """Group 1 dies and rejoins, and then group 0, so that each is main at one rejoin."""
    net = nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)
    job = {"rejoins": 0, "is_short": False}
    manager.register_state_dict_fn("job", job.update, lambda: job)
    logging.getLogger("everstep").addHandler(logging.FileHandler(folder / "log"))
    while True:
        result = make_step(model, optimizer, torch.randn(4, 4))
        if not result:
            continue
        is_short = result.participants < 2
        job["rejoins"] += job["is_short"] and not is_short
        job["is_short"] = is_short
        if job["rejoins"] == 2:
            return
        if not is_short and group != job["rejoins"]:
            raise Crash


def test_catching_up_is_named_once_in_a_job_whichever_group_is_main(tmp_path):
    run_groups(2, dies_in_turn, tmp_path, on=TWO_RANKS)
    assert (tmp_path / "log").read_text().count(HINT) == 1


def test_catching_up_is_not_named_with_a_transport_that_cannot(caplog):
    with_a_rejoin(as_for_0_2_0, join=None, recovery_transport="process_group")
    assert not said(caplog, HINT)


def test_catching_up_is_not_named_where_the_others_are_too_few_to_train(caplog):
    def script(run):
        model, optimizer = wrap(run.manager, nn.Linear(4, 1))
        while run.manager.current_step() < DIES_AFTER + 3:
            run.note(make_step(model, optimizer, run.batch(4, 4)))

    assert len(with_a_rejoin(script, join=None, min_replicas=2)) == 2
    assert not said(caplog, HINT)


@pytest.mark.parametrize("calls_steps", [False, True])
def test_local_sgd_is_waited_for_and_gets_no_advice(calls_steps, caplog):
    def script(run):
        net = nn.Linear(4, 1)
        optimizer = sgd(net)
        local_sgd = es.LocalSGD(run.manager, net, optimizer, sync_every=1)
        for _ in run.manager.steps(1 << 40) if calls_steps else itertools.count():
            optimizer.zero_grad()
            net(run.batch(4, 4)).square().mean().backward()
            if run.note(local_sgd.step()).step >= run.end:
                return

    _, rejoined = with_a_rejoin(script, join=None)
    assert not rejoined.catch_up_steps
    assert not said(caplog, HINT)

"""A learner ends the broadcast of buffers only if it could not join otherwise."""

import itertools
import logging

import pytest
import torch

from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import said, with_a_rejoin

pytestmark = pytest.mark.soak

# A member that is alone sends no buffers, so two groups must stay.
GROUPS = {"groups": 3, "victims": (2,)}
BROADCASTS_DISABLED = "different numbers of forward passes with gradients"


def with_batch_norm():
    return torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))


@pytest.mark.parametrize("passes", [1, 2])
def test_the_buffers_are_still_sent_after_a_group_with_an_extra_reduction_stays_out(passes, caplog):
    caplog.set_level(logging.INFO, "everstep")

    def script(run):
        model, optimizer = wrap(run.manager, with_batch_norm())
        while run.manager.current_step() < run.end:
            optimizer.zero_grad()
            if run.has_rejoined:
                run.manager.allreduce(torch.zeros(3)).wait()
            for _ in range(passes):
                model(run.batch(4, 4)).square().mean().backward()
            stays_out = torch.tensor(len(said(caplog, "will not retry until")))
            run.manager.allreduce(stays_out, "max").wait()
            if run.note(optimizer.step()) and stays_out:
                return

    life, _ = with_a_rejoin(script, **GROUPS)
    life.assert_lost_no_step()
    assert not said(caplog, BROADCASTS_DISABLED)


def with_extra_forward_passes(run, counts):
    """The group that rejoins makes so many extra passes in each of its steps."""
    model, optimizer = wrap(run.manager, with_batch_norm())
    while run.manager.current_step() < run.end:
        run.manager.start_step()
        for _ in range(next(counts) if run.has_rejoined else 0):
            model(run.batch(4, 4))
        run.note(make_step(model, optimizer, run.batch(4, 4)))


def test_the_buffers_are_still_sent_after_a_group_has_warmed_up(caplog):
    counts = itertools.chain([3], itertools.repeat(0))
    stayed, _, rejoined = with_a_rejoin(with_extra_forward_passes, counts, **GROUPS)
    stayed.assert_lost_no_step()
    assert rejoined.steps[-1] == stayed.steps[-1]
    assert not said(caplog, BROADCASTS_DISABLED)


def test_a_group_that_always_makes_more_forward_passes_joins(caplog):
    counts = itertools.repeat(1)
    stayed, _, rejoined = with_a_rejoin(with_extra_forward_passes, counts, **GROUPS)
    stayed.assert_lost_no_step()
    assert rejoined.steps[-1] == stayed.steps[-1]
    assert len(said(caplog, BROADCASTS_DISABLED)) == 1

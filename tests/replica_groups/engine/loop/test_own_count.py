"""A loop that may count its steps by itself, in a job that is further on."""

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import said

WARNING = "this loop keeps its own counter"


def run_loop(loop, start):
    """Run the loop, whose source is in no file. Return whether the group says that it may overrun."""
    manager = es.Manager()
    manager.load_state_dict({"step": start, "batches_committed": start})
    with manager:
        model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
        sampler = es.DistributedSampler(manager, range(9), batch_size=1)
        names = {
            "es": es,
            "manager": manager,
            "sampler": sampler,
            "loader": DataLoader(range(9), batch_sampler=sampler),
            "model": model,
            "optimizer": optimizer,
            "x": torch.ones(2),
        }
        step = (
            "def step(): optimizer.zero_grad(); model(x).sum().backward(); return optimizer.step()"
        )
        exec(compile(f"{step}\n{loop}", "train.py", "exec"), names)
        return manager._engine.participant.session.runtime.replica.departure.counts_by_itself


@pytest.mark.parametrize(
    "loop",
    [
        "for _ in range(9): step()",
        "for _ in range(9): step(); manager.metrics(loss=1.0)",
        "for _ in zip(range(9), sampler.batches(loader, endless=True)): step()",
        # This one does follow the job, but by a way that Everstep cannot see.
        "while step().step < 14: pass",
    ],
)
def test_a_loop_that_never_asks_for_the_jobs_step_is_told_what_to_write(loop, caplog):
    assert run_loop(loop, start=5)
    (warning,) = said(caplog, WARNING)
    assert "train.py:1: " in warning
    assert "at step 5" in warning
    assert "`for step in manager.steps(n):`" in warning


@pytest.mark.parametrize(
    "loop",
    [
        "for _ in range(9): print(manager.current_step()); step()",
        "for _ in range(9): step(); step(); print(manager.current_step())",
        "for _ in range(9): step(); print(sampler.epoch)",
        "while manager.current_step() < 14: step()",
        "while manager.batches_committed() < 14: step()",
    ],
)
def test_a_loop_that_asks_gets_no_warning_but_the_others_get_time_for_their_last_save(loop, caplog):
    assert run_loop(loop, start=5)
    assert not said(caplog, WARNING)


@pytest.mark.parametrize(
    ("start", "loop"),
    [
        (0, "for _ in range(9): step()"),
        (5, "for _ in manager.steps(14): step()"),
        (5, "step()\nfor _ in manager.steps(14): step()"),
        (5, "for _ in sampler.epochs(1):\n  for _ in sampler.batches(loader): step()"),
        (
            5,
            "for n in range(2):\n  sampler.set_epoch(n)\n  for _ in sampler.batches(loader): step()",
        ),
        (5, "for _ in es.ShardedLoader(manager, [9], range): step()"),
    ],
)
def test_a_loop_that_ends_with_the_job_gets_no_warning_and_no_longer_limit(start, loop, caplog):
    assert not run_loop(loop, start)
    assert not said(caplog, WARNING)


def test_a_range_that_only_prints_the_jobs_step_is_told_when_it_runs_past_the_end(caplog):
    lives = []

    def script(manager, group):
        lives.append(group)
        model, optimizer = wrap(manager, torch.nn.Linear(2, 1))
        for step in range(6):
            print(manager.current_step())
            if (group, step, lives.count(1)) == (1, 3, 1):
                raise Crash
            make_step(model, optimizer, torch.randn(2))

    run_groups(2, script, min_replicas=2)
    assert "manager.steps(n)" in said(caplog, "its loop would continue past that step")[0]

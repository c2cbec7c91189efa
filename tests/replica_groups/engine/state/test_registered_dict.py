"""`manager.register` takes a dict of counters, and loads the job's values into that very dict."""

import torch

import everstep as es
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin


def test_a_group_that_rejoins_has_the_jobs_counters_and_no_others():
    def loop(run):
        progress = {"steps": 0, "is_warming_up": True}
        run.manager.register("progress", progress)
        model, optimizer = wrap(run.manager, torch.nn.Linear(4, 1))
        while run.manager.current_step() < run.end:
            if run.note(make_step(model, optimizer, run.batch(2, 4))):
                progress["steps"] += 1
                if progress["steps"] == 2:
                    del progress["is_warming_up"]
        return progress

    survivor, rejoined = with_a_rejoin(loop, join="wait")
    assert survivor.seen == rejoined.seen == {"steps": len(survivor.steps)}


def test_a_resumed_job_continues_its_counters(tmp_path):
    for steps in (3, 5):
        progress = {"steps": 0, "sum": torch.zeros(1), "seen": []}
        with es.Manager() as manager:
            manager.register("progress", progress)
            es.Checkpointer(manager, tmp_path)
            model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
            for step in manager.steps(steps):
                make_step(model, optimizer, torch.ones(2, 4))
                progress["steps"] += 1
                progress["sum"] += step
                progress["seen"].append(step)
    assert progress == {"steps": 5, "sum": 10, "seen": [0, 1, 2, 3, 4]}

"""A job pins its checkpoints without a pause, and breaks no capture of a CUDA graph (emulated)."""

import functools

import pytest

from tests.gpu import EMULATED
from tests.memory.tiny_jobs import TinyJob

pytestmark = EMULATED


@pytest.fixture
def job(spawn, tmp_path):
    return functools.partial(TinyJob, spawn, tmp_path, options="--no-standby --max-restarts 1")


def test_saves_are_pinned_in_the_background_and_only_the_training_thread_unpins(job):
    source = """
        from everstep.memory.nodes.pinning import retired_bytes
        from tests.support import fakegpu
        t = Tiny(width=20 << 20, find_state=False)
        t.model.cuda()
        with fakegpu.pinnings() as calls:
            for step in t.memory.steps(20):
                until(lambda: t.memory._session.saver.schedule.is_idle or retired_bytes())
                t.train_at_once()
                if step == 5:
                    say("pieces", [(it.size >> 20, it.is_on_main_thread) for it in calls])
                    # The state outgrows the files, so the background thread frees them.
                    t.progress["grown"] = torch.ones(4 << 20, device="cuda")
            say("saved", t.memory.metrics()["everstep/checkpoint_step"] > 10)
        unpinned = [it for it in calls if not it.size]
        say("unpinned", 2 * len(unpinned) == len(calls), {it.is_on_main_thread for it in unpinned})
        say("pinned by the training", sum(it.size for it in calls if it.is_on_main_thread))
    """
    run = job(source).wait()

    assert run.said("pieces") == [str([(4, False), (64, False), (20, False)] * 2)]
    assert run.said("saved") == ["True"]
    assert run.said("unpinned") == ["True {True}"]
    assert run.said("pinned by the training") == ["0"]


def test_a_resume_loads_through_pinned_memory(job):
    source = """
        from tests.support import fakegpu
        t = Tiny()
        t.model.cuda()
        with fakegpu.host_waits() as waits:
            t.memory.restore()
        places = {it.place for it in waits if it.cause == "a copy from ordinary memory"}
        say("ordinary", sorted(places - {"checksums.py: _factors"}))
        for step in t.memory.steps(4):
            t.train()
            if step == 2 and once("kill"): die()
        t.finish()
    """
    run = job(source).wait()

    assert run.steps == [1, 2, 3, 3, 4]
    assert (run.said("ordinary"), run.said("weight")) == (["[]", "[]"], ["4.0"])


def test_neither_pinning_nor_the_checks_after_a_save_break_a_capture(job):
    source = """
        from tests.support import fakegpu
        model = torch.nn.Linear(8, 8, device="cuda")
        rate = torch.tensor(0.1, device="cuda")
        optimizer = torch.optim.Adam(model.parameters(), rate, capturable=True)
        memory = es.MemoryCheckpointer({"model": model, "optimizer": optimizer}, every_steps=1)
        during_captures = 0
        with fakegpu.pinnings() as calls:
            for step in memory.steps(6):
                with fakegpu.capture():
                    before = len(calls)
                    wait_for_save(memory)
                    during_captures += len(calls) - before
                    model(torch.ones(8, device="cuda")).sum().backward()
                    optimizer.step()
        say("pinned", during_captures > 0)
    """
    assert job(source).wait().said("pinned") == ["True"]


@pytest.mark.parametrize(("warmup", "code"), [(3, 90), (120, 0)])
def test_replays_of_a_step_that_the_loop_has_captured_are_noticed(job, warmup, code):
    source = f"""
        from tests.support import fakegpu
        t = Tiny(every_steps=50)
        t.model.cuda()
        for step in t.memory.steps({warmup} + 10):
            if step < {warmup}:
                t.train_at_once()
            elif step == {warmup}:
                with fakegpu.capture():
                    t.train_at_once()
            else:
                t.model.weight.data += 1
                say("replayed", step - {warmup})
        until(lambda: not t.memory._session.saver.is_running)
    """
    run = job(source).wait(code)

    assert "Call memory.step() after each update" in run.log
    assert len(run.said("replayed")) == (3 if code else 9)

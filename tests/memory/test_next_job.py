"""The next job may differ from the last: in its script, its arguments and its `stop`."""

import pytest

from tests.memory.jobs import spans

SOAK = pytest.mark.soak


def script(body="pass", *, setup="pass", before="pass", stop=12, **options):
    """`setup` may change `t.objects`, and `before` runs just before the loop."""
    return f"""
        t = Tiny()
        {setup}
        t.memory = es.MemoryCheckpointer(t.objects, every_steps=2, directory="kept", **{options!r})
        {before}
        for step in t.memory.steps({stop}):
            t.train()
            {body}
        t.finish()
    """


def fail_at(job, step, body="pass", **how):
    """Run a job that fails for good after it has saved this step."""
    job(script(f"{body}\n            if step == {step}: die()", **how)).wait(1)


def test_a_new_key_keeps_its_value_and_an_edited_rate_is_named_in_each_later_job(job):
    fail_at(job, 4, 't.progress.pop("warmup", None)', setup='t.progress["warmup"] = True')
    edits = 't.progress.update(warmup=True, tokens=100); t.optimizer.param_groups[0]["lr"] = 0.5'
    count = 't.progress["tokens"] += 1; say("has", t.progress)'
    second = job(script(f"{count}; step == 8 and die()", setup=edits)).wait(1)
    third = job(script(count, setup=edits)).wait()

    assert second.steps + third.steps == spans((5, 9), (9, 12))
    assert (third.said("has")[-1], third.said("weight")) == (
        "{'step': 12, 'tokens': 108}",
        ["12.0"],
    )
    assert "not changed by the resume: progress.tokens" in second.log
    for run in (second, third):
        assert "optimizer.lr=0.5 (the checkpoint has 1.0). To change one, set it after" in run.log


def test_a_rate_that_is_set_after_restore_applies_and_is_not_called_unused(job):
    fail_at(job, 4)
    lower = 't.optimizer.param_groups[0]["lr"] = 0.5'
    run = job(script(setup=lower, before=f"t.memory.restore(); {lower}")).wait()

    assert run.said("weight") == ["8.0"]
    assert "not used" not in run.log

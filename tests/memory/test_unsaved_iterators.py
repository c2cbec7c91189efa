"""A position in the data that no checkpoint has ends a new training, and refuses a later resume."""

import pytest

from tests.memory.jobs import spans

SOAK = pytest.mark.soak


def script(body, setup="batches = None", **options):
    return f"""
        t = Tiny(**{options!r})
        loader = torch.utils.data.DataLoader(range(99))
        {setup}
        for step in t.memory.steps(16):
            {body}
            t.train()
            if step == 12 and once("kill"): die()
    """


def lazily(function):
    return f"""if step >= 8:
                if batches is None: batches = {function}(loader)
                next(batches)"""


@pytest.mark.parametrize(
    ("source", "text"),
    [
        (script(lazily("iter")), "makes the iterator `batches` within the loop"),
        pytest.param(script(lazily("t.memory.iter")), "makes the iterator `batches`", marks=SOAK),
        (script("next(other)", "other = t.memory.enumerate(loader)"), "from within another such"),
    ],
    ids=["iter", "memory.iter", "interleaved"],
)
def test_a_new_training_ends_in_its_first_steps(job, source, text):
    run = job(source, options="--max-restarts 1").wait(90)

    assert run.steps == [1]
    assert text in run.log


@SOAK
@pytest.mark.parametrize(
    "source",
    [
        script(lazily("iter"), ignore=["batches"]),
        script("batches = t.memory.iter(loader); next(batches)"),
        script("if step % 3 == 0: batches = iter(loader); next(batches)"),
        script("for _ in t.memory.enumerate(range(2)): pass"),
    ],
    ids=["ignored", "each step", "validation", "nested"],
)
def test_an_iterator_that_later_iterations_do_not_need_ends_nothing(job, source):
    run = job(source, options="--max-restarts 1").wait()

    assert run.steps == spans((1, 13), (13, 16))


def test_a_later_iterator_refuses_the_resume_until_it_is_created_before_the_loop(job):
    late = """if step == 8: batches = t.memory.iter(loader)
            if step >= 8: next(batches)"""
    first = job(script(late, directory="kept"), options="--max-restarts 1").wait(90)
    assert first.steps == spans((1, 13))
    assert "would be refused: an iterator from memory.iter() outlives" in first.log

    early = script(
        "if step >= 8: next(batches)", "batches = t.memory.iter(loader)", directory="kept"
    )
    assert job(early).wait().steps == spans((13, 16))

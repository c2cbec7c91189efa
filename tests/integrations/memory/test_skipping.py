"""The trainers, accelerate and DeepSpeed get past bad data (skipping_script.py).

An epoch has 10 batches, which are numbered through both epochs, and a step has 2.
"""

import importlib.util

import pytest

from everstep import cli

pytestmark = pytest.mark.extra

for _library in ("transformers", "lightning", "deepspeed"):
    if importlib.util.find_spec(_library) is None:
        pytest.skip(
            f"{_library} is not installed: `make test-extra` sees to it", allow_module_level=True
        )

SCRIPT = "skipping_script"


def assert_equals_run_without(jobs, removed, **plan):
    jobs.run("plain", ranks=2, removed=removed, **plan)
    assert jobs.results()[0]["trained"] == jobs.results("plain")[0]["trained"]
    assert jobs.results() == jobs.results("plain")


@pytest.mark.parametrize("loop", ["trainer", "lightning", "accelerate", "engine"])
def test_the_result_is_that_of_a_run_without_the_bad_steps(jobs, loop):
    # accelerate loads batch 14 in the step before its own. Batch 9 is its epoch's last.
    # DeepSpeed leaves out a step with NaN by itself.
    bad = {9: "too long" if loop == "engine" else "nan", 14: "raises"}
    log = jobs.run(ranks=2, restarts=1, loop=loop, bad=bad)

    assert "skipped at step 5:" in log
    assert "skipped at step 7: samples" in log
    assert_equals_run_without(jobs, [8, 9, 14, 15], loop=loop)


@pytest.mark.parametrize(
    ("plan", "expected"),
    [
        ({"max_steps": 10}, [0, 1, 2, 3, *range(6, 22)]),
        ({"max_steps": 4, "is_stream": True}, [0, 1, 2, 3, 6, 7, 8, 9]),
    ],
)
def test_a_trainer_with_max_steps_makes_all_of_them(jobs, plan, expected):
    jobs.run(ranks=2, restarts=1, loop="trainer", bad={5: "too long"}, **plan)

    assert jobs.results()[0]["trained"] == expected


@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_a_rollback_skips_steps_across_the_end_of_an_epoch(jobs, loop):
    plan = {"loop": loop, "directory": "resume", "adapter": {"keep_every": 3}, "max_skips": 0}
    jobs.run(ranks=2, **plan)
    with pytest.raises(SystemExit):
        cli.main(["rollback", "3", "--skip-steps", "4", "--folder", f"{jobs.folder}/job/resume"])
    jobs.run(ranks=2, **plan)

    assert jobs.results()[0]["trained"] == [*range(6), *range(14, 20)]


def test_lightning_refuses_max_skips_with_several_loaders(jobs):
    log = jobs.run(code=90, ranks=2, restarts=1, loop="lightning", has_two_loaders=True)

    assert "max_skips cannot be used, since the trainer reads from several training loaders" in log

"""The checker's claim on an exact script, with weights that move by 1 in each step."""

import torch

from everstep.commands.fault_injection.checker.exact import is_exact, sketch_of
from everstep.commands.fault_injection.checker.records import Step

FLOAT64 = torch.finfo(torch.float64).eps


def run(error=lambda number: 0.0, steps=20, exact_until=20):
    return [
        Step(
            *(number, "a", 1, 0, "", ""),
            number=number,
            sketch=[number, error(number)] if number <= exact_until else [],
            epsilon=FLOAT64,
        )
        for number in range(1, steps + 1)
    ]


def test_rounding_passes_and_the_first_wrong_step_is_named():
    assert is_exact(run(lambda _: 1e-12), [run(), run()]).holds
    wrong = is_exact(run(lambda number: 1e-5 * (number >= 7)), [run(), run()])
    assert wrong.holds is False
    assert "after step 7," in wrong.detail


def test_a_step_that_was_wrong_before_a_resume_counts():
    assert is_exact(run(lambda _: 1e-3, steps=5) + run(), [run(), run()]).holds is False


def test_the_job_may_drift_as_undisturbed_runs_do_until_that_could_hide_a_mistake():
    assert is_exact(run(lambda _: 1e-5), [run(), run(lambda _: 1e-6)]).holds
    assert is_exact(run(lambda _: 1e-5), [run(), run(lambda _: 0.1)]).holds is None


def test_undisturbed_runs_that_end_early_prove_nothing():
    assert is_exact(run(), [run(), run(steps=19)]).holds is None
    assert is_exact(run(), []).holds is None


def test_steps_after_the_job_has_ceased_to_be_exact_are_not_compared():
    found = is_exact(run(exact_until=12), [run(), run()])
    assert found.holds
    assert "up to step 12" in found.detail
    assert "no longer exact" in found.detail


def test_a_sketch_shows_a_change_of_any_one_weight():
    weights = torch.ones(100)
    for index in range(len(weights)):
        changed = weights.clone()
        changed[index] += 1
        assert sketch_of([changed]) != sketch_of([weights])

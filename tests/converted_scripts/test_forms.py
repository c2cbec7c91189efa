"""Each form of collective on the job's default group works as in torch, or is refused by name."""

from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("forms_script.py")
REFUSALS = {
    "sparse_sum": "ConfigError: dist.all_reduce() of a sparse tensor",
    "product": "ConfigError: ReduceOp.PRODUCT is not supported",
    "gather_without_room": "ConfigError: dist.all_gather() has 2 elements",
    "scatter_of_objects_into_nothing": "ValueError: Expected argument scatter_object_output_list",
}


def check_forms(start, monkeypatch, ranks):
    monkeypatch.setenv("RANKS_PER_GROUP", str(ranks))
    job = start("--no-standby", "--max-restarts=0", SCRIPT, ranks=ranks).wait()
    assert len(job.said("forms")) == 2 * ranks
    for said in job.said("forms"):
        for form, outcome in said["outcomes"].items():
            assert outcome.startswith(REFUSALS.get(form, "right")), f"{form}: {outcome}"


@pytest.mark.parametrize("ranks", [2, pytest.param(1, marks=pytest.mark.soak)])
def test_each_form_gives_torchs_result_or_an_error_that_names_it(start, monkeypatch, ranks):
    check_forms(start, monkeypatch, ranks)

"""Each form of collective on the job's default group works as in torch, or is refused by name."""

import pytest

from tests.replica_groups.converted_scripts.collective_results import check_forms


@pytest.mark.parametrize("ranks", [2, pytest.param(1, marks=pytest.mark.soak)])
def test_each_form_gives_torchs_result_or_an_error_that_names_it(start, monkeypatch, ranks):
    check_forms(start, monkeypatch, ranks)

"""A script that keeps torchrun's world reduces over NCCL."""

import pytest

from tests.gpu import EMULATED
from tests.world.conftest import start
from tests.world.jobs import SCRIPT
from tests.world.test_failures import results_among
from tests.world.test_forms import check_forms

__all__ = ["start"]

pytestmark = EMULATED


@pytest.mark.parametrize("ranks", [1, 2])
def test_each_form_of_collective_gives_torchs_result_or_an_error(start, monkeypatch, ranks):
    check_forms(start, monkeypatch, ranks)


@pytest.mark.parametrize("ranks", [1, 2])
def test_rank_0_dies_and_returns_in_a_script_that_chooses_its_gpu_late(start, tmp_path, ranks):
    command = ("--job-ranks", "--no-standby", SCRIPT, tmp_path, "--dies=0@1", "--until-back")
    job = start(*command, ranks=ranks).wait()
    size = 2 * ranks
    job.weights(size)
    (while_away,) = job.said("iteration", rank=ranks, number=1)
    assert while_away["results"] == results_among(range(ranks, size), size)
    for said in job.said("setup") + job.said("end"):
        assert said["results"] == results_among(range(size), size)

"""A resume from memory puts each tensor on its GPU, and restores CUDA's generator (emulated)."""

import pytest

from tests.gpu import EMULATED
from tests.memory import jobs

pytestmark = EMULATED


@pytest.mark.parametrize("how", [[], ["--fsdp"]], ids=["ddp", "fsdp"])
def test_a_kill_changes_no_result_on_gpus(spawn, tmp_path, how):
    agent = jobs.run(spawn, tmp_path, "1:12:kill", *how)

    # The host runs ahead of its GPU, so rank 0 may have printed the failed step too.
    assert jobs.steps_run(agent) in [jobs.spans((1, last), (10, jobs.STEPS)) for last in (11, 12)]
    jobs.assert_same_as_under_torchrun(spawn, tmp_path, *how)

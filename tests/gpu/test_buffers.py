"""On GPUs most passes need no broadcast of the buffers, and yet see those that DDP's would."""

from pathlib import Path

import pytest

from tests.gpu import EMULATED
from tests.replica_groups.whole_jobs.conftest import start
from tests.replica_groups.whole_jobs.jobs import under_torchrun

__all__ = ["start"]

pytestmark = EMULATED
SCRIPT = Path(__file__).with_name("buffers_script.py")
WARNING = "one forward pass with different buffers"


@pytest.mark.parametrize("ranks", [1, 2])
def test_what_rank_0_alone_writes_to_a_buffer_reaches_the_next_pass(start, spawn, ranks):
    job = start("--no-standby", SCRIPT, "seen", ranks=ranks).wait()
    plain = under_torchrun(spawn, 2 * ranks, SCRIPT, "ddp")
    for rank in range(2 * ranks):
        (ours,), (expected,) = job.said("end", rank=rank), plain.said("end", rank=rank)
        assert ours["losses"] == pytest.approx(expected["losses"], rel=1e-4)
    assert WARNING not in job.log


def test_a_write_that_torch_does_not_count_is_named_and_then_never_missed_again(start):
    job = start("--no-standby", SCRIPT, "unseen").wait()
    assert job.log.count(WARNING) == 1

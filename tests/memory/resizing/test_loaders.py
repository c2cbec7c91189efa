"""A loader continues at its sample with other batches, and other ranks (redistribution.py)."""

import pytest

from tests.memory.resizing import redistribution
from tests.support.kit.agents import start_agent, stderr_of

DEADLINE_S = 240.0


def run(spawn, folder, kinds):
    arguments = ("--no-standby", redistribution.__file__, *kinds)
    agent = start_agent(spawn, folder, *arguments, OMP_NUM_THREADS="1")
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    failures = agent.stdout_path.read_text()
    assert not failures, failures
    return stderr_of(agent)


def test_each_sample_is_read_once_or_the_position_is_refused_by_name(spawn, tmp_path):
    log = run(spawn, tmp_path, redistribution.TORCH)
    assert "the batch size was 6, and is 3, so the ranks divide the rest of the epoch" in log
    assert "so the epoch begins again" in log
    assert "the loader had 15 batches, and has 30" in log


@pytest.mark.extra
def test_that_holds_for_the_loaders_of_torchdata_and_accelerate(spawn, tmp_path):
    log = run(spawn, tmp_path, redistribution.LIBRARIES)
    assert "WARNING" not in log

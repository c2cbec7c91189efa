"""With each trainer, a bad sample costs one batch, and a bad machine costs none."""

import json
import math

import pytest

from tests.integrations import spoilt_job
from tests.integrations.spoilt_job import BATCH, NOT_FINITE, UNREADABLE
from tests.support.kit.agents import start_agent, stderr_of

pytestmark = pytest.mark.extra

DEADLINE_S = 400.0


@pytest.fixture(params=spoilt_job.TRAINERS)
def train(request, spawn, tmp_path):
    def untrained_and_log(fault, groups):
        options = ["--no-standby", "--replica-groups", str(groups), "--max-restarts", "auto"]
        command = [*options, spoilt_job.__file__, request.param, fault, str(tmp_path)]
        job = start_agent(spawn, tmp_path, *command, as_typed=True, HF_HUB_OFFLINE="1")
        assert job.wait(DEADLINE_S) == 0, stderr_of(job)
        (text,) = {file.read_text() for file in tmp_path.glob("weights-*.json")}
        weights = json.loads(text)
        assert all(map(math.isfinite, weights))
        return {index for index, weight in enumerate(weights) if not weight}, stderr_of(job)

    return untrained_and_log


def test_each_sample_that_gives_nan_costs_one_batch(train):
    untrained, log = train("samples", groups=2)
    assert untrained >= set(NOT_FINITE)
    assert len(untrained) == len(NOT_FINITE) * BATCH, log
    assert log.count("skipped at step") == len(NOT_FINITE)


def test_a_sample_that_cannot_be_read_costs_one_batch(train):
    untrained, log = train("unreadable", groups=3)
    assert UNREADABLE in untrained
    assert len(untrained) == BATCH, log
    assert "skipped at step" in log


def test_a_group_that_computes_nan_is_excluded_and_costs_no_sample(train):
    untrained, log = train("machine", groups=2)
    assert not untrained, log
    assert "group 0 is excluded" in log

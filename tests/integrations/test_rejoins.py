"""A group rejoins a trainer that trains on, as it does unless the script says otherwise."""

import importlib.util
from pathlib import Path

import pytest

from everstep.commands.fault_injection.checker.checks import samples_once
from tests.integrations import rejoining_job
from tests.integrations.two_groups import told
from tests.support.kit.agents import start_agent, stderr_of
from tests.support.processes import Spawner

pytestmark = pytest.mark.extra

# Each life of a group imports its trainer, beside a group that trains as fast as it can.
DEADLINE_S = 500.0


@pytest.mark.parametrize("trainer", rejoining_job.TRAINERS)
def test_a_group_that_has_caught_up_trains_validates_and_ends_as_the_other_does(
    spawn: Spawner, tmp_path: Path, trainer: str
) -> None:
    if importlib.util.find_spec(trainer) is None:
        pytest.skip(f"{trainer} is not installed: `make test-extra` sees to it")
    command = ["--replica-groups", "2", rejoining_job.__file__, trainer, str(tmp_path)]
    environment = {"EVERSTEP_JOIN": None, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    agent = start_agent(spawn, tmp_path, "--max-restarts", "3", *command, **environment)
    assert agent.wait(DEADLINE_S) == 0, agent.output()
    assert "Traceback" not in stderr_of(agent)

    rejoined, stayed = ({it["step"]: it for it in own} for own in told(tmp_path, "step"))
    last_step = int((tmp_path / "last step").read_text())
    assert list(stayed) == list(range(1, last_step + 1))
    assert told(tmp_path, "ended") == [[{"ended": last_step}]] * 2
    followed, _ = told(tmp_path, "followed")
    assert len(followed) >= rejoining_job.REJOINS
    for step, line in rejoined.items():
        assert line["state"] == stayed[step]["state"], step

    batches = [
        [own[step]["samples"] for own in (rejoined, stayed) if step in own] for step in stayed
    ]
    samples = samples_once(batches, rejoining_job.SAMPLES)
    assert samples.holds, samples.detail

    saves = [line["saved"] for own in told(tmp_path, "saved") for line in own]
    assert len(saves) == len(set(saves)) > 0
    of_rejoined, of_stayed = told(tmp_path, "evaluated")
    assert all(line in of_stayed for line in of_rejoined)
    # Since its last return it has missed no validation.
    back_at = followed[-1]["followed"]
    assert all(line in of_rejoined for line in of_stayed if line["evaluated"] > back_at)

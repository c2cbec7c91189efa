"""A real group stalls its job and continues, and is later down when the job is stopped."""

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import ask
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.launcher.observed_job import PATIENCE_S, start, summary_when
from tests.support.kit.agents import script
from tests.support.waiting import wait_until

TRAIN = """
import os, pathlib, sys, time
import torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

is_second = os.environ["REPLICA_GROUP_ID"] == "g-1"
pause, down = pathlib.Path(sys.argv[1], "pause"), pathlib.Path(sys.argv[1], "down")
while is_second and down.exists():
    time.sleep(0.05)
with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    for step in manager.steps(100_000):
        make_step(model, optimizer, torch.randn(2, 4))
        pathlib.Path(sys.argv[1], "trains").touch()
        while is_second and pause.exists():
            time.sleep(0.05)
        assert not (is_second and down.exists())
        time.sleep(0.02)
"""


@pytest.mark.soak
def test_a_stall_stays_counted_and_a_group_that_is_down_does_not_finish(spawn, tmp_path):
    with Lighthouse.in_thread(LighthouseSettings(port=0, stuck_timeout_s=600)) as running:
        lighthouse = target(lighthouse=running.address, job_id="plain")
        options = ["--replica-groups=2", "--replica-group-id=g", "--num-replica-groups=2"]
        options += ["--max-restarts=3", "--no-standby", script(tmp_path, TRAIN), str(tmp_path)]
        agent = start(spawn, tmp_path, lighthouse, *options)
        wait_until((tmp_path / "trains").exists, PATIENCE_S)
        summary_when(lighthouse, lambda it: it["step"] > 50 and it["usual_steps_per_s"])
        (tmp_path / "pause").touch()
        during = summary_when(lighthouse, lambda it: it["lost"].get("stalls"))
        (tmp_path / "pause").unlink()
        after = summary_when(lighthouse, lambda it: it["step"] > during["step"] + 50)
        (tmp_path / "down").touch()
        summary_when(lighthouse, lambda it: it["groups"][1]["state"] == "starting")
        ask(lighthouse, "stop")
        agent.wait(PATIENCE_S)
        end = summary_when(lighthouse, lambda it: it["ending"])

    assert [row["state"] for row in during["groups"]] == ["training", "stalled"]
    assert after["lost_s"] >= 0.9 * during["lost_s"]
    assert max(after["lost"], key=after["lost"].get) == "stalls"
    assert "finished" not in [row["state"] for row in end["groups"]]

"""torchtitan 0.4 and 0.5, whose trainers have an engine, in two replica groups.

They need a newer torch than the other tests. `make test-torchtitan` installs it.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.integrations.two_groups import told
from tests.support.kit.agents import QUIET, ROOT, start_agent
from tests.support.processes import Spawner

pytestmark = pytest.mark.extra

RELEASE = pytest.importorskip("torchtitan").__version__[:3]
if RELEASE == "0.3":
    pytest.skip("this is another release of torchtitan", allow_module_level=True)

DEADLINE_S = 360.0
JOB = "tests.integrations.torchtitan_engine_job"
# A batch has this many tokens.
BATCH = 128


def run(spawn: Spawner, folder: Path, *, ranks: int = 1, code: int = 0, **plan: Any) -> None:
    options = ["--replica-groups", "2", "--nproc-per-node", str(ranks), "--max-restarts", "2"]
    options += ["--no-standby", "-m", JOB, "--module", JOB, "--config", "in_two_groups"]
    options += ["--output-dir", str(folder)]
    agent = start_agent(spawn, folder, *options, OMP_NUM_THREADS="1", PLAN=json.dumps(plan))
    assert agent.wait(DEADLINE_S) == code, agent.output()


def run_alone(
    spawn: Spawner, folder: Path, group: str, *, is_ours: bool, code: int = 0, **plan: Any
) -> str:
    """Train in one process, as under torchrun, and return its output."""
    recipe = ["--module", JOB, "--config", "tiny"]
    if is_ours:
        recipe = ["--module", "everstep.integrations.torchtitan", "--config", f"{JOB}.tiny"]
    place = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "REPLICA_GROUP_ID": group}
    store = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    own = {"PYTHONPATH": str(ROOT), "TMPDIR": str(folder), "PLAN": json.dumps(plan)}
    env: Any = QUIET | place | store | own
    process = spawn(["-m", JOB, *recipe, "--output-dir", str(folder)], env=env)
    assert process.wait(DEADLINE_S) == code, process.output()
    return process.output()


def states(folder: Path) -> list[dict[tuple[int, int], object]]:
    """Return what each group held after each step, by step and rank."""
    return [
        {(it["step"], it["rank"]): (it["digest"], it["average"], it["lr"]) for it in own}
        for own in told(folder, "step")
    ]


def logged_steps(folder: Path) -> list[int]:
    """Return the step of each loss in TensorBoard's files."""
    from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

    return sorted(
        event.step
        for file in folder.rglob("events.out.*")
        for event in EventFileLoader(str(file)).Load()
        if any(it.tag == "loss_metrics/global_avg_loss" for it in event.summary.value)
    )


def test_alone_it_trains_as_torchtitan_does(spawn, tmp_path):
    plan = {"steps": 6, "tokens": 2 * BATCH, "saves": False}
    if RELEASE != "0.4":
        refusal = run_alone(
            spawn, tmp_path, "0", is_ours=True, code=1, balancer="GlobalBalancer", **plan
        )
        assert "use LocalBalancer" in refusal
        plan["balancer"] = "LocalBalancer"
    run_alone(spawn, tmp_path, "0", is_ours=True, **plan)
    run_alone(spawn, tmp_path, "1", is_ours=False, **plan)
    ours, own = told(tmp_path, "step")
    assert ours == own
    assert len(own) == 6


def test_weights_with_nan_are_saved_aside_and_the_next_job_goes_back(spawn, tmp_path):
    run_alone(spawn, tmp_path, "0", is_ours=True, steps=11, diverges=11)
    assert list(tmp_path.glob("checkpoint/not-finite/**/step-11/.metadata"))
    run_alone(spawn, tmp_path, "1", is_ours=True, steps=11)
    assert told(tmp_path, "began")[1][0]["began"] == 10


def test_groups_train_one_model_and_one_average_through_two_kills_and_a_stop(spawn, tmp_path):
    plan = {"steps": 30, "tokens": 4 * BATCH, "ema": True, "logs": True}
    plan |= {"main_dies": 5, "other_dies": 12, "stops": 15}
    run(spawn, tmp_path, code=92, **plan)
    run(spawn, tmp_path, **plan)
    *starts, stop = sorted({it["began"] for own in told(tmp_path, "began") for it in own})
    assert starts == [0, 5, 12]
    assert 15 <= stop < 20
    one, other = states(tmp_path)
    assert one == other
    assert len(one) == len({average for _, average, _ in one.values()}) == 30
    saved = {it.parent.name for it in tmp_path.glob("checkpoint/**/.metadata")}
    assert saved == {f"step-{step}" for step in (10, stop, 20, 30)}
    steps = told(tmp_path, "step")
    assert steps[0][-1]["loss"] < steps[0][0]["loss"] - 1
    # In the step after its rejoin, a group's batches do not count.
    counted = [it for own in steps for it in own if it["step"] not in (6, 13)]
    batches = [batch for it in counted for batch in it["batches"]]
    assert len(set(batches)) == len(batches) == 4 * 28
    # One group logs each step. A kill loses what that group has not yet written.
    logged = logged_steps(tmp_path)
    assert len(set(logged)) == len(logged)
    assert set(logged) >= set(range(stop, 31))

    # The job has finished, so it makes no step again.
    run(spawn, tmp_path, **plan)
    assert told(tmp_path, "step") == steps


def test_groups_of_two_ranks_train_one_sharded_model_through_a_kill(spawn, tmp_path):
    run(spawn, tmp_path, ranks=2, steps=10, other_dies=5)
    one, other = states(tmp_path)
    # The kill may keep the second rank from writing its line.
    for own in (one, other):
        del own[5, 0]
        own.pop((5, 1), None)
    assert one == other
    assert len(set(one.values())) == 2 * 9
    assert list(tmp_path.glob("checkpoint/**/step-10/.metadata"))


def test_with_diloco_groups_agree_after_each_average_through_a_kill(spawn, tmp_path):
    run(spawn, tmp_path, steps=15, other_dies=7, semi_sync_method="diloco")
    one, other = states(tmp_path)
    assert [step for step in range(1, 16) if one[step, 0] == other[step, 0]] == [5, 10, 15]


def test_it_writes_torchtitans_seed_checkpoint(spawn, tmp_path):
    run_alone(spawn, tmp_path, "0", is_ours=True, steps=1, is_seed=True)
    assert (tmp_path / "checkpoint/step-0/.metadata").exists()

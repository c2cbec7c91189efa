"""The programs in the manual and the examples of the last release run today, as they were."""

import json
import runpy
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

import everstep as es
from everstep.settings.config import LighthouseSettings
from tests.commands.manual.snippets import RUN_SNIPPETS, WITHOUT_A_COMPILER
from tests.memory import recipes
from tests.releases import recorded
from tests.support.kit.agents import start_agent
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 240.0
ALONE = {"EVERSTEP_LIGHTHOUSE": None, "OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}


def blocks_of_the_manual() -> dict[str, str]:
    files = sorted(recorded.LAST_MANUAL.glob("programs/*-[0-9][0-9].py.txt"))
    # The manual says to change this import, and nothing else.
    return {
        file.name: file.read_text("utf-8").replace("from torchft", "from everstep.compat.torchft")
        for file in files
    }


@pytest.mark.parametrize(
    "has_compiler", [False, pytest.param(True, marks=pytest.mark.soak(release=True))]
)
def test_every_block_of_the_manual_runs_and_the_first_example_trains(
    has_compiler: bool, spawn: Spawner
) -> None:
    programs = blocks_of_the_manual()
    if not has_compiler:
        programs = {name: text.replace(*WITHOUT_A_COMPILER) for name, text in programs.items()}
    assert len(programs) > 10
    programs["example"] = (
        "import runpy, sys; sys.argv[1:] = ['--steps', '20']\n"
        f"runpy.run_path({str(recorded.program('example-train_ddp'))!r}, run_name='__main__')"
    )
    runner = spawn(["-c", RUN_SNIPPETS], env=ALONE)
    for name, text in programs.items():
        runner.send(json.dumps([name, text]))
        assert json.loads(runner.expect_line(f'["{name}"', DEADLINE_S)) == [name, "ok"]
    assert runner.process.stdin is not None
    runner.process.stdin.close()
    assert runner.wait() == 0


def test_the_transport_in_the_manual_carries_the_state(tmp_path: Path) -> None:
    program: dict[str, type] = {}
    exec(recorded.program("example-shared_directory_transport").read_text("utf-8"), program)

    def first_weights(group: int) -> torch.Tensor:
        net = torch.nn.Linear(4, 1)
        torch.nn.init.constant_(net.weight, group + 1.0)
        transport = program["SharedDirectory"](tmp_path)
        place = {"lighthouse": lighthouse.address, "replica_group_id": group, "replica_groups": 2}
        with es.Manager(recovery_transport=transport, min_replicas=2, **place) as manager:
            es.DistributedDataParallel(manager, net)
            assert manager.should_commit()
        return net.weight

    with es.Lighthouse.in_thread(
        LighthouseSettings(port=0, heartbeat_timeout_s=30.0)
    ) as lighthouse:
        with ThreadPoolExecutor(2) as threads:
            first, second = threads.map(first_weights, range(2), timeout=DEADLINE_S)
    assert torch.equal(first, second)


# ---- in-memory checkpoints


@pytest.mark.parametrize("are_all", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_the_loops_resume_from_memory(are_all: bool, spawn: Spawner, tmp_path: Path) -> None:
    program = str(recorded.program("memory-recipes"))
    names = [*runpy.run_path(program)["RECIPES"]] if are_all else ["given_loader", "only_steps"]
    arguments = ["--no-standby", recipes.__file__, "[13]", *names]
    job = start_agent(spawn, tmp_path, *arguments, RECORDED_RECIPES=program, OMP_NUM_THREADS="1")
    assert job.wait(DEADLINE_S) == 0, job.output()
    results = [json.loads(line) for line in job.stdout_path.read_text().splitlines()]
    assert [result["name"] for result in results] == names
    for result in results:
        assert result["end"] == result["expected"]["end"], result["name"]
        assert result["bodies"][0] > 0, result["name"]


@pytest.mark.soak
def test_the_example_of_in_memory_checkpoints_trains(spawn: Spawner, tmp_path: Path) -> None:
    saved = tmp_path / "checkpoint.pt"
    script = [str(recorded.program("example-in_memory")), f"--checkpoint={saved}"]
    arguments = ["--nproc-per-node=2", "--max-restarts=3", *script, "--epochs=2"]
    job = start_agent(spawn, tmp_path, *arguments, as_typed=True, **ALONE)
    assert job.wait(DEADLINE_S) == 0, job.output()
    state = torch.load(saved)
    assert state["progress"]["steps"] == 256
    assert all(weights.isfinite().all() for weights in state["model"].values())


# ---- whole jobs


def group(spawn: Spawner, address: str, number: int, groups: int, *arguments: object) -> Spawned:
    place = {"REPLICA_GROUP_ID": str(number), "NUM_REPLICA_GROUPS": str(groups)}
    return spawn([*map(str, arguments)], env=ALONE | place | {"EVERSTEP_LIGHTHOUSE": address})


@pytest.mark.soak
def test_the_command_of_the_readme_trains_two_groups(spawn: Spawner, tmp_path: Path) -> None:
    example = str(recorded.program("example-train_ddp"))
    arguments = ["--replica-groups", "2", "--max-restarts", "10", example, "--steps", "200"]
    job = start_agent(spawn, tmp_path, *arguments, as_typed=True, **ALONE)
    job.expect_line("participants 2", DEADLINE_S)
    assert job.wait(DEADLINE_S) == 0, job.output()


@pytest.mark.soak
@pytest.mark.parametrize("options", ["", "--replica-groups auto", "--job-ranks"])
def test_the_converted_example_is_refused_with_each_of_its_commands(
    options: str, spawn: Spawner, tmp_path: Path
) -> None:
    arguments = [*options.split(), "--nproc-per-node=2", str(recorded.program("example-ported"))]
    job = start_agent(spawn, tmp_path, *arguments, as_typed=True, **ALONE)
    assert job.wait(DEADLINE_S) == 90, job.output()
    assert "was removed" in job.output()


@pytest.mark.soak
def test_a_group_joins_later_in_the_example_of_a_live_recovery(spawn: Spawner) -> None:
    example = recorded.program("example-train_ddp_lcr")
    with es.Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        first = group(spawn, lighthouse.address, 0, 1, example, "--steps-together", 20)
        wait_until(lambda: "1 groups" in first.stderr_path.read_text(), DEADLINE_S)
        second = group(spawn, lighthouse.address, 1, 1, example, "--steps-together", 20)
        assert (second.wait(DEADLINE_S), first.wait(DEADLINE_S)) == (0, 0), second.output()


@pytest.mark.soak
def test_the_survivor_finishes_in_the_example_of_a_failure(spawn: Spawner) -> None:
    example = recorded.program("example-train_ddp_proactive")
    with es.Lighthouse.in_thread(
        LighthouseSettings(port=0, join_timeout_s=DEADLINE_S)
    ) as lighthouse:
        victim = group(spawn, lighthouse.address, 1, 2, example, "--fail", "die")
        survivor = group(spawn, lighthouse.address, 0, 2, example)
        assert survivor.wait(DEADLINE_S) == 0, survivor.output()
        assert victim.wait() != 0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "arguments"),
    [("train", ["--epochs", "2"]), ("stream", ["--files", "4"]), ("fsdp", ["--steps", "20"])],
)
def test_the_other_examples_train(
    name: str, arguments: list[str], spawn: Spawner, tmp_path: Path
) -> None:
    options = ["--replica-groups=2", f"--nproc-per-node={2 if name == 'fsdp' else 1}"]
    script = str(recorded.program(f"example-{name}"))
    job = start_agent(spawn, tmp_path, *options, script, *arguments, as_typed=True, **ALONE)
    assert job.wait(DEADLINE_S) == 0, job.output()

"""examples/train.py from its first step to its last, through everything that happens to a job on the way."""

import importlib.util
import json
import os
import random
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from everstep.exit_codes import ExitCode
from tests.support import proc
from tests.support.kit.agents import ROOT, start_agent, stderr_of
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "train.py"
START_S = 60.0  # importing torch, on a machine that does other things, too
# While one group restarts, the other makes as many steps as the machine allows.
ENDLESS_EPOCHS = 100_000
SAMPLES = 8192
BATCH = 64
# two halves of a batch, averaged, are rounded otherwise than the whole, over hundreds of steps
TOLERANCE = 1e-3


class Story:
    """One job, whose command is started again and again."""

    def __init__(self, spawn: Spawner, folder: Path) -> None:
        self._spawn = spawn
        self._folder = folder
        self._epochs = ENDLESS_EPOCHS
        self.checkpoints = folder / "checkpoints"
        self._runs: list[Path] = []

    def start_last_run(self) -> Spawned:
        """Train to the end of the next epoch. A group dies ten steps before that."""
        self._epochs = sum(map(len, self.steps().values())) // SAMPLES + 2
        return self.start(dies_steps_before_end=10)

    def start(self, dies_steps_before_end: int = 0) -> Spawned:
        records = self._folder / f"run-{len(self._runs)}"
        records.mkdir()
        self._runs.append(records)
        if dies_steps_before_end:
            position = self._epochs * SAMPLES - dies_steps_before_end * 2 * BATCH
            (records / "dies-at").write_text(str(position))
        command = [
            "-m",
            "tests.launcher.recorded",
            str(records),
            str(EXAMPLE),
            "--epochs",
            str(self._epochs),
        ]
        command += [
            "--checkpoints",
            str(self.checkpoints),
            "--save-every",
            "40",
            "--batch-size",
            str(BATCH),
        ]
        return start_agent(
            self._spawn,
            self._folder,
            "--standalone",
            "--replica-groups=2",
            "--max-restarts=3",
            *command,
        )

    def workers(self) -> dict[str, int]:
        """Pid of the newest process of each group in this run."""
        files = sorted(self._runs[-1].glob("?-*"), key=lambda path: path.stat().st_mtime_ns)
        return {path.name[0]: int(path.name[2:]) for path in files}

    def steps(self) -> dict[int, list[tuple[int, int]]]:
        """What each step took; a later run makes those again that no checkpoint had."""
        found: dict[int, list[tuple[int, int]]] = {}
        for path in [path for run in self._runs for path in run.glob("?-*")]:
            lines = path.read_text().splitlines()
            # one may be half written
            found |= dict(json.loads(line) for line in lines if line.endswith("]]]"))
        return found

    def makes_steps(self, count: int) -> None:
        """In this run, on each group's newest process."""

        def are_made() -> bool:
            files = [self._runs[-1] / f"{group}-{pid}" for group, pid in self.workers().items()]
            return len(files) == 2 and all(
                path.read_bytes().count(b"\n") >= count for path in files
            )

        wait_until(are_made, START_S)

    def kill_all_in_a_save(self, agent: Spawned) -> None:
        def is_saving() -> bool:
            """The second at least: the job is to resume from the one before."""
            return (
                len({(path / ".metadata").exists() for path in self.checkpoints.glob("step-*")})
                == 2
            )

        wait_until(is_saving, START_S)
        agent.kill()
        agent.wait()
        wait_until(lambda: not any(map(proc.is_alive, self.workers().values())))

    def assert_true(self) -> None:
        """Every sample of every epoch counted once, and the weights are those of one process on the same batches."""
        steps = self.steps()
        last = max(steps)
        assert sorted(steps) == list(range(1, last + 1))
        positions = sorted(position for taken in steps.values() for position, _ in taken)
        assert positions == list(range(len(positions)))
        assert len(positions) >= self._epochs * SAMPLES
        dcp_to_torch_save(self.checkpoints / f"step-{last}", self._folder / "last.pt")
        saved = torch.load(self._folder / "last.pt", weights_only=False)
        replayed = replay([[index for _, index in steps[step]] for step in sorted(steps)])
        for name, weights in replayed.items():
            torch.testing.assert_close(saved["model"][name], weights, atol=TOLERANCE, rtol=0.0)


def replay(batches: list[list[int]]) -> dict[str, torch.Tensor]:
    spec = importlib.util.spec_from_file_location("example", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    example: Any = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)
    inputs, labels = example.make_dataset(SAMPLES, seed=1).tensors
    model = example.make_model()
    sgd = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(sgd, gamma=0.9995)
    threads = torch.get_num_threads()
    # several wait for each other at every operation: 35 times as long beside other work
    torch.set_num_threads(1)
    for batch in batches:
        sgd.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs[batch]), labels[batch])
        loss.backward()  # type: ignore[no-untyped-call]
        sgd.step()
        scheduler.step()
    torch.set_num_threads(threads)
    state: dict[str, torch.Tensor] = model.state_dict()
    return state


@pytest.mark.soak
def test_a_job_that_is_killed_as_it_saves_resumes_and_ends_as_if_nothing_had_happened(
    spawn: Spawner, tmp_path: Path
) -> None:
    story = Story(spawn, tmp_path)
    agent = story.start()
    story.makes_steps(20)
    os.kill(story.workers()["1"], signal.SIGKILL)
    story.kill_all_in_a_save(agent)
    agent = story.start_last_run()
    assert agent.wait(START_S) == ExitCode.OK
    assert "the job resumes at step" in stderr_of(agent)
    assert stderr_of(agent).count("job founded") == 1
    story.assert_true()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10))
def test_whatever_happens_to_a_job_on_the_way_it_ends_as_if_nothing_had_happened(
    spawn: Spawner, tmp_path: Path, seed: int
) -> None:
    chance = random.Random(seed)
    story = Story(spawn, tmp_path)
    for _ in range(3):
        agent = story.start()
        story.makes_steps(chance.randrange(10, 150))
        os.kill(story.workers()[chance.choice("01")], signal.SIGKILL)
        story.makes_steps(chance.randrange(10, 150))
        if chance.random() < 0.5:
            story.kill_all_in_a_save(agent)
        else:
            agent.kill(chance.choice((signal.SIGTERM, signal.SIGUSR1)))
            assert agent.wait(START_S) == ExitCode.DRAINED
    agent = story.start_last_run()
    assert agent.wait(START_S) == ExitCode.OK
    story.assert_true()

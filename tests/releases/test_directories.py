"""A directory of in-memory checkpoints that a release has left can be read, and its job continues."""

from pathlib import Path

import pytest
import torch

import everstep as es
from tests.releases import memory_directories, recorded
from tests.releases.memory_directories import ENVIRONMENT, EPOCHS, SCRIPT, unpack
from tests.support.kit.agents import start_agent, stderr_of
from tests.support.processes import Spawned, Spawner

DEADLINE_S = 300.0
RELEASES = [it for it in recorded.RELEASES if (recorded.HERE / it / "directories").is_dir()]
# The newest usable checkpoint has this step, by the way in which the job has ended.
STORED_STEP = {"stopped": 6, "finished": 4, "rejected": 0, "incomplete": 5, "damaged": 6}
DIRECTORIES = [(kind, it) for kind, endings in memory_directories.ENDINGS.items() for it in endings]
# A second epoch would not extend the first of the two stages.
CONTINUED = [it for it in DIRECTORIES if it != ("stages", "finished")]
NEEDS_TRAINERS = ("zero2", "zero3", "huggingface", "lightning")
QUICK = [("ddp", "stopped"), ("fsdp2", "finished")]

pytestmark = pytest.mark.parametrize("release", RELEASES)


def marked(kind: str, ending: str) -> object:
    mark = pytest.mark.extra if kind in NEEDS_TRAINERS else pytest.mark.soak
    return pytest.param(kind, ending, marks=() if (kind, ending) in QUICK else mark)


def run(spawn: Spawner, folder: Path, kind: str, epochs: int, code: int) -> Spawned:
    options = ["--standalone", "--no-standby", "--nproc-per-node=2"]
    job = start_agent(spawn, folder, *options, str(SCRIPT), kind, str(epochs), **ENVIRONMENT)
    assert job.wait(DEADLINE_S) == code, job.output()
    return job


def set_aside_files(directory: Path) -> dict[Path, bytes]:
    files = (*directory.glob("rejected-*/*"), *directory.glob("damaged-*/*"))
    # Since 0.9, a mark beside a folder sets it aside.
    marked = [directory / it.name.partition(".")[2] for it in directory.glob("set-aside.*")]
    return {
        file: file.read_bytes() for file in (*files, *(it for m in marked for it in m.iterdir()))
    }


@pytest.mark.parametrize(("kind", "ending"), [it for it in DIRECTORIES if STORED_STEP[it[1]]])
def test_the_newest_weights_can_be_read(
    release: str, kind: str, ending: str, tmp_path: Path
) -> None:
    directory = unpack(release, kind, ending, tmp_path / "resume")
    name = "main" if kind == "stages" else ""
    model = "trainer.model" if kind in ("huggingface", "lightning") else "model"
    state = es.MemoryCheckpointer.read(directory, name=name, names=[model])[model]

    weights = torch.cat([it.flatten() for key, it in state.items() if "layers" in key])
    expected = memory_directories.undisturbed_weights(release, kind)[STORED_STEP[ending]]
    assert weights.tolist() == pytest.approx(expected, abs=1e-6)
    assert [it.sum() for key, it in state.items() if key.endswith("twos")] == [8192]


@pytest.mark.parametrize(("kind", "ending"), [marked(*it) for it in CONTINUED])
def test_the_job_continues_as_if_it_had_never_stopped(
    release: str,
    kind: str,
    ending: str,
    spawn: Spawner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    directory = unpack(release, kind, ending, tmp_path / "resume")
    set_aside = set_aside_files(directory)
    assert bool(set_aside) == (ending in ("rejected", "damaged"))
    monkeypatch.chdir(tmp_path)

    job = run(spawn, tmp_path, kind, EPOCHS, code=0)

    trained = memory_directories.weights_in(job.stdout_path.read_text())
    if kind == "stages":
        # The first stage is too short for a checkpoint within its loop, and so may run again.
        trained = {step: weights for step, weights in trained.items() if step > 2}
    assert trained == {
        step: pytest.approx(weights, abs=1e-4)
        for step, weights in memory_directories.undisturbed_weights(release, kind).items()
        if step > STORED_STEP[ending]
    }
    assert set_aside_files(directory) == set_aside


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["ddp", "stages"])
def test_a_finished_job_does_not_run_again(
    release: str, kind: str, spawn: Spawner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(release, kind, "finished", tmp_path / "resume")
    monkeypatch.chdir(tmp_path)

    job = run(spawn, tmp_path, kind, epochs=1, code=90)

    assert "has finished" in stderr_of(job)
    assert not memory_directories.weights_in(job.stdout_path.read_text())

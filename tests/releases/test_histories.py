"""A directory with kept steps, a rollback or a resize continues as its own release continued it."""

import pytest
import torch

import everstep as es
from tests.releases import memory_directories, recorded
from tests.releases.memory_directories import ENVIRONMENT, EPOCHS, SCRIPT, unpack, weights_in
from tests.support.kit.agents import start_agent

DEADLINE_S = 300.0
HISTORIES = [
    (release, name)
    for release in recorded.RELEASES
    if (recorded.HERE / release / "directories/histories.json").exists()
    for name in memory_directories.histories(release)
]
QUICK = ("undo-pending",)


@pytest.mark.parametrize(
    ("release", "name"),
    [pytest.param(*it, marks=() if it[1] in QUICK else pytest.mark.soak) for it in HISTORIES],
)
def test_the_next_job_continues_the_right_training_and_keeps_what_was_kept(
    release, name, spawn, tmp_path, monkeypatch
):
    directory = unpack(release, "histories", name, tmp_path / "resume")
    kept = list(directory.glob("step-[246]-*"))
    assert len(kept) >= 3
    recorded_job = memory_directories.histories(release)[name]
    monkeypatch.chdir(tmp_path)

    options = ["--standalone", "--no-standby", f"--nproc-per-node={recorded_job['ranks']}"]
    variables = ENVIRONMENT | recorded_job["variables"]
    job = start_agent(spawn, tmp_path, *options, str(SCRIPT), "ddp", str(EPOCHS), **variables)

    assert job.wait(DEADLINE_S) == 0, job.output()
    trained, expected = weights_in(job.stdout_path.read_text()), weights_in(recorded_job["lines"])
    assert trained.keys() == expected.keys()
    if (release, name) == ("0.9.0", "resized"):
        # One step after the resize, the checkpoint still has the former global batch, which was
        # twice as large. So step 8 reveals the change, and the scheduler's count of 7 is doubled.
        before, after = torch.tensor(expected[8]), torch.tensor(expected[9])
        expected = {8: expected[8], 9: before.lerp(after, 0.9**7).tolist()}
    for step, weights in expected.items():
        assert trained[step] == pytest.approx(weights, abs=1e-4)
    assert [it.name for it in kept if not (it / "checkpoint.jsonl").exists()] == []


@pytest.mark.parametrize(("release", "name"), HISTORIES)
def test_every_checkpoint_can_be_read(release, name, tmp_path):
    directory = unpack(release, "histories", name, tmp_path / "resume")
    folders = [it.parent for it in directory.glob("step-*/checkpoint.jsonl")]
    assert len(folders) >= 3
    for folder in folders:
        state = es.MemoryCheckpointer.read(folder, names=["model", "progress"], plain_names=True)
        assert folder.name.startswith(f"step-{state['progress']['step']}-")
        assert torch.equal(state["model"]["twos"], torch.full((4096,), 2.0))

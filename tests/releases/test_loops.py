"""What converted scripts and `manager.epochs()` have stored opens completely."""

import json

import pytest
import torch

from tests.commands.checkpoints.conftest import everstep  # noqa: F401
from tests.releases import loop_folders, recorded
from tests.releases.loop_folders import FAILED, JOBS, STOPPED, resumed_states, run_in, unpack
from tests.support.kit.agents import start_agent

DEADLINE_S = 240.0
RELEASES = [it for it in recorded.RELEASES if (recorded.HERE / it / "loops").is_dir()]
QUICK = ("converted-enumerate", "converted-steps-by-rank-1", "final-of-two-groups")

pytestmark = pytest.mark.parametrize("release", RELEASES)


def marked(kinds):
    return [pytest.param(it, marks=() if it in QUICK else pytest.mark.soak) for it in kinds]


def leaves_of(value, path=""):
    """Return the values within nested dicts and lists by their paths."""
    if isinstance(value, dict | list) and value:
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {k: it for key, item in items for k, it in leaves_of(item, f"{path}/{key}").items()}
    return {path: value}


def assert_close(actual, expected):
    assert leaves_of(actual) == pytest.approx(leaves_of(expected), abs=1e-5)


def only(names, state):
    return {name: state[name] for name in names}


@pytest.fixture
def export(everstep, tmp_path):  # noqa: F811
    """Return a function that exports objects of a folder, in the form that the script prints."""

    def exported(folder, names):
        file = tmp_path / f"{folder}.pt"
        everstep("export", tmp_path / folder, file, f"--objects={','.join(names)}")
        return json.loads(json.dumps(torch.load(file), default=plain))

    return exported


def plain(value):
    return value.tolist() if isinstance(value, torch.Tensor) else repr(value)


@pytest.fixture
def resume(release, spawn, tmp_path, monkeypatch):
    """Return a function that trains to the end from `checkpoints`, and returns the job."""
    monkeypatch.chdir(tmp_path)

    def finished(kind):
        options = [
            "--replica-groups=auto",
            "--nproc-per-node=2",
            "--no-standby",
            "--max-restarts=0",
        ]
        arguments = [*options, str(loop_folders.SCRIPT), JOBS[kind].style, JOBS[kind].loop]
        job = start_agent(spawn, tmp_path, *arguments, as_typed=True, OMP_NUM_THREADS="1")
        assert job.wait(DEADLINE_S) == 0, job.output()
        return job

    return finished


def assert_has_the_training(exported, stored):
    """Compare the objects that are equal on all ranks. The scheduler is stored with its optimizer."""
    assert only(["model", "progress"], exported) == only(["model", "progress"], stored)
    assert exported["optimizer"]["optimizer"] == stored["optimizer"]
    assert list(exported["optimizer"]["schedulers"].values()) == [stored["scheduler"]]


# ---- a Checkpointer's folder


@pytest.mark.parametrize("kind", STOPPED)
def test_the_folder_of_a_stopped_job_is_exported(release, kind, export, tmp_path):
    expected = unpack(release, kind, tmp_path)
    job = STOPPED[kind]
    stored = expected["stored"][1 if job.ending == "rank-0-first" else 0]
    of_converted = ["best", "everstep"] if job.style == "converted" else []

    exported = export("checkpoints", ["model", "optimizer", "progress", *of_converted])

    assert_has_the_training(exported, stored)
    if job.style == "converted":
        assert exported["best"] == stored["best"]
        assert exported["everstep"]["unregistered_objects"]["states"] == [stored["average"]]


@pytest.mark.parametrize("kind", marked(STOPPED))
def test_a_native_port_continues_with_the_stored_objects(release, kind, resume, tmp_path):
    expected = unpack(release, kind, tmp_path)
    stopped = STOPPED[kind]
    is_by_rank_1 = stopped.ending == "rank-0-first"
    stored = expected["stored"][is_by_rank_1]
    # A Checkpointer has not saved what only rank 0 had registered.
    names = [name for name in stored if name != "ema"]

    job = resume(kind)

    first, second = resumed_states(job.stdout_path.read_text())
    assert only(names, first) == only(names, second) == only(names, stored)
    assert ("no state for 'ema'" in job.output()) == (stopped.style == "converted")
    assert ("only rank 0 had changed" in job.output()) == is_by_rank_1
    steps = run_in(job.stdout_path.read_text())["steps"]
    assert ("data is repeated" in job.output()) == (stopped.loop != "steps")
    if stopped.loop == "steps":
        assert_close(steps, expected["resumed"]["steps"])
        return
    assert "continues in epoch 1" in job.output()
    for epoch in range(3):
        batches = [batch for it in steps if it["epoch"] == epoch for batch in it["samples"]]
        samples = sorted(sample for batch in batches for sample in batch)
        assert samples == ([*range(16)] if epoch else [])


@pytest.mark.soak
def test_what_the_port_saves_resumes_as_any_checkpoint_does(release, resume, tmp_path):
    unpack(release, "converted-enumerate", tmp_path)
    first, second = resume("converted-enumerate"), resume("converted-enumerate")
    ended, again = (run_in(it.stdout_path.read_text()) for it in (first, second))
    assert again["steps"] == []
    assert only(["model", "ema", "average"], again["end"][0]) == only(
        ["model", "ema", "average"], ended["end"][0]
    )
    assert "manager.epochs()" not in second.output()


# ---- everstep-final-*


def test_the_final_state_of_two_groups_is_exported_with_rank_0s_objects(release, export, tmp_path):
    of_rank_0, of_rank_1 = unpack(release, "final-of-two-groups", tmp_path)["stored"]
    own = ["best", "ema", "progress"]

    exported = export("everstep-final", ["model", "optimizer", "progress", "best"])

    assert_has_the_training(exported, of_rank_0)
    assert exported["best"] == of_rank_1["best"]
    assert export("everstep-final-rank0-only", own) == only(own, of_rank_0)


def test_the_final_state_of_one_group_is_exported_with_rank_0s_objects(release, export, tmp_path):
    of_rank_0, _ = unpack(release, "final-of-one-group", tmp_path)["stored"]

    exported = export("everstep-final", ["model", "optimizer", "progress", "best", "everstep"])

    assert_has_the_training(exported, of_rank_0)
    assert exported["best"] == of_rank_0["best"]
    assert exported["everstep"]["own_parts"] == {"ema": of_rank_0["ema"]}


@pytest.mark.parametrize("kind", marked(FAILED))
def test_a_native_port_resumes_from_a_final_state_with_rank_0s_objects_and_makes_no_step(
    release, kind, resume, tmp_path
):
    of_rank_0, _ = unpack(release, kind, tmp_path)["stored"]
    (tmp_path / "everstep-final").rename(tmp_path / "checkpoints")
    # A job without a Checkpointer has stored no unregistered object.
    names = [name for name in of_rank_0 if name != "average"]

    run = run_in(resume(kind).stdout_path.read_text())

    assert run["steps"] == []
    assert [only(names, it) for it in run["end"]] == [only(names, of_rank_0)] * 2

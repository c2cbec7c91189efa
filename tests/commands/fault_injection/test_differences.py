"""What a comparison takes for a difference, and what for noise."""

import argparse
import os
import pickle
import time
from pathlib import Path

import pytest
import torch

from everstep.commands.fault_injection.comparison import faults, snapshot
from everstep.commands.fault_injection.comparison.differences import Comparison
from everstep.commands.fault_injection.comparison.records import Began, Ended, Place, Saved
from everstep.commands.fault_injection.comparison.result_files import read_files
from everstep.commands.fault_injection.plan import Plan
from everstep.errors import ConfigError


def failed(comparison):
    return {it.subject: it.detail for it in comparison.findings() if it.holds is False}


@pytest.mark.parametrize(
    ("noise", "change", "subjects"),
    [
        (0, 0, []),
        (0, 2e-7, ["object model"]),
        (1e-5, 3e-5, []),
        (1e-5, 1e-3, ["object model"]),
        (1e-5, float("nan"), ["object model"]),
        (0.5, 0.5, ["two undisturbed runs"]),
    ],
)
def test_the_second_undisturbed_run_sets_the_tolerance(tmp_path, noise, change, subjects):
    def run(offset, seconds):
        objects = {
            "model": {"weight": torch.ones(9) + offset, "seconds": seconds, "at": 2e9 + seconds}
        }
        objects["others"] = [torch.tensor(True), torch.ones(0), torch.ones(2, 3).bfloat16().T]
        snapshot.write(tmp_path, "rank 0", snapshot.final_state(objects, [], {}))
        return snapshot.read_states(tmp_path)

    comparison = Comparison()
    comparison.add_states(run(0, 5.0), run(noise, 5.5), run(change, 70.0))
    assert list(failed(comparison)) == subjects


def test_only_variables_that_the_loop_changes_are_compared():
    def run(start):
        tokens = 0
        in_this_process = 0
        before = snapshot.digests_of_variables({})
        for _ in range(start, 10):
            tokens += 8
            in_this_process += 2
        return {"rank 0": snapshot.final_state({}, [], before)}

    runs = (run(0), run(0), run(7))
    comparison = Comparison(ignored=["in_this_process"])
    comparison.add_states(*runs)
    assert failed(comparison) == {"variable tokens": "the value on rank 0 is 24 instead of 80"}


def test_a_file_that_differs_or_is_missing_is_named(tmp_path):
    def run(loss, *others):
        for name in ("log.txt", *others):
            (tmp_path / name).write_text(f"start\nloss {loss}\n")
        torch.save(
            {"weight": torch.ones(3, dtype=torch.bfloat16), "none": torch.ones(0)},
            tmp_path / "a.pt",
        )
        values = read_files(tmp_path, "out")
        (tmp_path / "best").unlink(missing_ok=True)
        return values

    comparison = Comparison()
    comparison.add_files(run(0.5, "best"), run(0.5, "best"), run(0.75))
    assert set(failed(comparison)) == {"file out/best", "file out/log.txt"}


class MakesFolder:
    def __reduce__(self):
        return os.mkdir, ("made by the file",)


@pytest.mark.parametrize("save", [torch.save, lambda it, file: file.write_bytes(pickle.dumps(it))])
def test_a_file_with_unknown_classes_is_compared_by_value_and_runs_no_code(
    tmp_path, monkeypatch, save
):
    monkeypatch.chdir(tmp_path)

    def run(*, is_resumed=False, output="out", rate=0.5):
        betas = (0.9, 0.99)
        # After a resume, equal values are no longer one object, which changes a pickle's bytes.
        groups = [betas, tuple(map(float, betas)) if is_resumed else betas]
        settings = argparse.Namespace(output=Path(output), hook=MakesFolder(), tags={"a", "b"})
        weights = torch.full((2, 8), rate).T if save is torch.save else rate
        save({"groups": groups, "settings": settings, "weights": weights}, Path("final.pt"))
        return read_files(Path("final.pt"), "final.pt")

    def findings(**changes):
        comparison = Comparison()
        comparison.add_files(run(), run(), run(**changes))
        return [(it.holds, it.detail) for it in comparison.findings()[1:]]

    assert findings(is_resumed=True) == [(True, "equal")]
    assert findings(output="other")[0][1].startswith("settings.output.")
    assert findings(rate=0.75)[0][1].startswith("weights ")
    assert not Path("made by the file").exists()


def test_folders_that_are_named_after_each_start_are_compared_as_one(tmp_path):
    def run(name, *starts, expected=None):
        for age, files in enumerate(starts):
            moment = time.localtime(time.time() - 60 * age - len(name))
            folder = tmp_path / name / time.strftime("%Y-%m-%d/%H-%M-%S", moment)
            folder.mkdir(parents=True)
            (folder / "train.log").write_text(name)
            for file, loss in files.items():
                torch.save({"loss": loss, "folder": str(folder)[-19:]}, folder / file)
        return read_files(tmp_path / name, "out", expected)

    first = run("a", {"best.pt": 0.1, "last.pt": 0.2})
    second = run("bb", {"best.pt": 0.1, "last.pt": 0.2})
    starts = ({"last.pt": 0.3}, {"best.pt": 0.1, "early.pt": 0.9})
    comparison = Comparison()
    comparison.add_files(first, second, run("ccc", *starts, expected={it for it, _ in first}))

    assert {it.subject: it.holds for it in comparison.findings()[1:]} == {
        "file out/TIME/best.pt": True,
        "file out/TIME/last.pt": False,
        "file out/TIME/early.pt": None,
        "file out/TIME/train.log": None,
    }


def test_faults_follow_the_first_save_and_reach_the_end_of_the_scripts_own_range():
    plan = Plan(script=("train.py",), failures=3, results=Path("none"))
    began = Began(0, 1, Place("", 5000), has_directory=True)
    orders = faults.plan_faults(plan, [began, Saved(Place("", 5010)), Ended(Place("", 5100))])
    steps = {fault.kind: fault.place.step for fault in orders.faults}
    assert set(steps) == set(faults.DESCRIPTIONS) - {faults.BAD_SAMPLE}
    assert steps["after-save"] == 5011
    assert 5090 < max(steps.values()) < 5100
    with pytest.raises(ConfigError, match="has made 4 steps"):
        faults.plan_faults(plan, [began, Ended(Place("", 5004))])

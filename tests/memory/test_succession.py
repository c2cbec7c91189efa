"""Whether a new job continues the directory's training, and which checkpoints it leaves there."""

import copy
import re
import shlex
import signal

import msgspec
import pytest
import torch

from everstep.cli import main
from everstep.memory.resuming.experiment import Experiment
from everstep.state.chosen_seed import is_chosen
from everstep.state.objects import Objects
from tests.memory.jobs import spans
from tests.memory.tiny_jobs import folders


@pytest.mark.parametrize(
    ("words", "environment", "expected"),
    [
        ("--seed 7", {}, True),
        ("--seed=7", {"SLURM_ARRAY_TASK_ID": "7"}, True),
        ("train.seed=7", {}, True),
        ("7", {}, True),
        ("--config run.yaml", {}, True),
        ("", {"SEED": "7"}, True),
        ("--seed 77 --workers 7", {}, False),
        ("--config other.yaml", {"PL_GLOBAL_SEED": "7"}, False),
        ("--seed 7", {"SLURM_JOB_ID": "7"}, False),
        ("--seed 7", {"PBS_JOBID": "7.server"}, False),
        ("--seed 7 --job-id 7", {}, False),
    ],
)
def test_a_seed_is_chosen_if_it_is_named_and_is_not_the_jobs_id(
    tmp_path, monkeypatch, words, environment, expected
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.yaml").write_text("epochs: 3\nseed: 7\n")
    (tmp_path / "other.yaml").write_text("seed: 3\nepochs: 7\n")

    assert is_chosen(7, ["train.py", *words.split()], environment) is expected


def experiment(words, seed=0, *, draws=0, base=0.0, head=0.0, **fields):
    torch.manual_seed(seed)
    model = torch.nn.ModuleDict({"base": torch.nn.Linear(2, 2), "head": torch.nn.Linear(2, 2)})
    torch.randn(draws)
    model.base.requires_grad_(False).weight.add_(base)
    model.head.weight.data.add_(head)
    job = Experiment.of_this_job(1, "").with_weights(Objects({"model": model}))
    fields = {"arguments": tuple(words.split()), "is_seed_chosen": True} | fields
    return msgspec.structs.replace(job, **fields)


@pytest.mark.parametrize(
    ("words", "settings", "why"),
    [
        ("a", {"seed": 2}, "its seed was 0, and is 2"),
        ("b", {"seed": 2, "is_seed_chosen": False}, ""),
        ("b", {"base": 0.5}, "the frozen parameter model.base.weight"),
        ("a", {"base": 0.5}, ""),
        ("b", {"base": 0.5, "draws": 1}, ""),
        ("b", {"base": 0.5, "world_size": 2}, ""),
        ("b", {"head": 0.5}, ""),
        ("b", {"seed": 2, "base": 0.5, "name": "first"}, ""),
        ("a", {"name": "second"}, "its name was 'first', and is 'second'"),
    ],
)
def test_another_name_seed_or_base_model_is_another_experiment(words, settings, why):
    said = experiment(words, **settings).why_other_than(experiment("a", name="first"))

    assert (why in said, bool(said)) == (True, bool(why))


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--lr 0.01 --decay -1 --amp", False),
        ("--decay -1 --lr=0.01 --amp", False),
        ("--lr 0.01 --decay -2 --amp", True),
        ("--lr 0.01 --decay -1", True),
    ],
)
def test_the_next_trial_differs_in_more_than_its_rate(words, expected):
    assert experiment(words).is_next_trial(experiment("--lr 0.1 --decay -1 --amp")) is expected


def test_frozen_weights_that_were_drawn_before_the_seed_show_no_other_experiment():
    base = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)).requires_grad_(False)

    def job(argument):
        trained = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(4)))
        frozen = {"ema": copy.deepcopy(trained), "head": torch.nn.Linear(2, 1), "base": base}
        objects = {name: it.requires_grad_(False) for name, it in frozen.items()}
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            begun = Experiment.of_this_job(1, "").with_weights(
                Objects(objects | {"model": trained})
            )
        return msgspec.structs.replace(begun, arguments=(argument,))

    assert not job("--job-id=2").why_other_than(job("--job-id=1"))


def run_command(words):
    with pytest.raises(SystemExit) as end:
        main(words)
    assert not end.value.code


SEEDED = """
    import argparse
    parser = argparse.ArgumentParser()
    for name in ("seed", "lr", "steps", "limit"):
        parser.add_argument(f"--{name}", type=float)
    args = parser.parse_args()
    torch.manual_seed(int(args.seed))
    t = Tiny(width=4, directory="kept", keep=1)
    t.optimizer.param_groups[0]["lr"] = args.lr or 1.0
    for step in t.memory.steps(int(args.steps or 99)):
        t.train()
        if step == args.limit: die()
"""


def test_another_seed_is_refused_until_the_advised_command_has_run(job, tmp_path):
    job(SEEDED, *["--seed", "1", "--limit", "4"]).wait(1)
    refused = job(SEEDED, *["--seed", "2", "--steps", "6"], options="--max-restarts 3").wait(90)
    assert "its seed was 1, and is 2" in refused.log
    assert (refused.steps, folders(tmp_path / "kept")) == ([], ["step-4"])

    run_command(shlex.split(re.search("`everstep (rollback .*?)`", refused.log)[1]))
    assert job(SEEDED, *["--seed", "2", "--steps", "6"]).wait().steps == [5, 6]


SWEEP = """
    rate, momentum, name = sys.argv[1:]
    t = Tiny(width=4, directory="kept", experiment=name)
    t.optimizer.param_groups[0].update(lr=float(rate), dampening=float(momentum))
    for step in t.memory.steps(6):
        t.train(torch.nan if (step, rate) == (4, "9") else 1.0)
"""


@pytest.mark.parametrize("name", ["", pytest.param("one training", marks=pytest.mark.soak)])
def test_after_a_divergence_only_a_job_that_just_lowers_the_rate_continues(job, name):
    job(SWEEP, "9", "0.5", name).wait(93)
    trial = job(SWEEP, "1", "0.9", name).wait(0 if name else 90)
    if not name:
        assert "its last job has diverged" in trial.log
        assert "experiment=" in trial.log
        trial = job(SWEEP, "1", "0.5", name).wait()

    assert trial.steps == [5, 6]


@pytest.mark.soak(release=True)
def test_a_finished_training_stays_and_so_do_the_newest_two_starts_of_edited_jobs(job, tmp_path):
    job(SEEDED, *["--seed", "1", "--steps", "3"]).wait()
    for rate, limit in [(1, 4), (2, 6), (3, 8), (3, 10), (4, 12)]:
        job(SEEDED, *f"--seed 1 --lr {rate} --limit {limit}".split()).wait(1)

    assert folders(tmp_path / "kept") == ["step-10", "step-12", "step-3-final", "step-6"]


OWN = """
    t = Tiny(width=4, directory=sys.argv[1] or None)
    for step in t.memory.steps(t.load(), int(sys.argv[2])):
        t.train()
        t.save()
        if step + 1 == int(sys.argv[3]): die()
"""


def test_the_scripts_own_resume_stands_beyond_what_the_last_job_has_reached(job, tmp_path):
    job(OWN, "kept", "3", "0").wait()
    job(OWN, "", "8", "0").wait()
    run = job(OWN, "kept", "10", "0").wait()

    assert run.steps == [9, 10]
    assert "starts at 8, which the directory's last job cannot have reached" in run.log
    assert "step-3-final set aside" in folders(tmp_path / "kept")


def test_the_directory_wins_over_a_file_that_its_last_job_may_have_written(job, tmp_path):
    job(OWN, "kept", "10", "4").wait(1)
    job(OWN, "", "8", "0").wait()

    assert job(OWN, "kept", "10", "0").wait().steps == spans((3, 10))


def test_a_rollback_is_not_undone_by_the_scripts_later_file(job, tmp_path):
    job(OWN, "kept", "3", "0").wait()
    job(OWN, "kept", "12", "0").wait()
    run_command(["rollback", "3", "--folder", str(tmp_path / "kept")])
    halts = OWN.replace("t.save()", "step == 4 and t.halt()")
    stopped = job(halts, "kept", "14", "0").until_halted()
    stopped.agent.kill(signal.SIGTERM)

    assert stopped.wait(92).steps + job(halts, "kept", "14", "0").wait().steps == spans((4, 14))

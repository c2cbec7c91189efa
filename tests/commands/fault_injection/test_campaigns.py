"""Whole campaigns, typed as users type them."""

import json
import os
import re
from pathlib import Path

import pytest

from everstep.commands.fault_injection.checker import checks
from everstep.commands.fault_injection.checker.exact import IS_EXACT
from everstep.commands.fault_injection.checker.figures import SAYS_TRUE
from everstep.commands.fault_injection.sandbox import why_not
from everstep.commands.fault_injection.schedule import KINDS, NAN_KINDS
from tests.commands.fault_injection.language_model import LANGUAGE_MODEL, ROOT

CAMPAIGN = ["-m", "everstep.cli", "campaign"]
DEADLINE_S = 2400.0

pytestmark = pytest.mark.soak


@pytest.fixture(autouse=True)
def _needs_namespaces():
    if reason := why_not(os.environ):
        pytest.skip(reason)


def run_of(results):
    return json.loads((results / "results.json").read_text())["runs"]["Everstep"]


def claims(results, holds):
    return {it["claim"] for it in run_of(results)["findings"] if it["holds"] is holds}


def details(results):
    return {it["claim"]: it["detail"] for it in run_of(results)["findings"]}


# A seed with which the checker has found a fault of Everstep belongs here.
@pytest.mark.parametrize("seed", [0])
def test_a_short_campaign_passes_every_check(spawn, tmp_path, seed):
    results = tmp_path / "results"
    options = f"--model tiny --nproc-per-node 2 --failures 15 --seed {seed} --rivals"
    options += f" --results {results}"
    campaign = spawn([str(LANGUAGE_MODEL), *options.split()])
    assert campaign.wait(DEADLINE_S) == 0, campaign.output()
    assert claims(results, False) == claims(results, None) == set()
    assert re.fullmatch(r"\d\d in the log, 5 in the status", details(results)[SAYS_TRUE])
    kinds = [cost["kind"] for cost in run_of(results)["costs"]]
    assert (len(kinds), set(kinds)) == (15, set(KINDS) - set(NAN_KINDS))


def test_the_checker_finds_each_mistake_of_a_sabotaged_script(spawn, tmp_path):
    results = tmp_path / "results"
    options = f"--failures 3 --kinds slow --results {results} --replay {LANGUAGE_MODEL}/task.py"
    script = [str(Path(__file__).with_name("sabotaged.py")), "--model", "tiny"]
    campaign = spawn([*CAMPAIGN, *options.split(), *script])
    assert campaign.wait(DEADLINE_S) == 1, campaign.output()
    assert claims(results, False) >= {*checks.RESULTS, checks.NO_LEAK}
    found = details(results)
    assert "at step 50" in found[checks.REPLAYS]
    assert "had different weights after step 57" in found[checks.EQUAL_WEIGHTS]
    assert found[checks.SAMPLES_ONCE].startswith("1 samples were repeated")


def test_a_script_that_knows_nothing_of_it_is_checked_and_its_checkpoints_stay(spawn, tmp_path):
    results = tmp_path / "results"
    saved = tmp_path / "saved"
    saved.mkdir()
    (saved / "precious").write_text("weights")
    options = f"--failures 2 --kinds exception,damage --results {results} --checkpoints {saved}"
    script = f"{ROOT}/examples/train.py --steps 1000000 --checkpoints {saved}"
    campaign = spawn([*CAMPAIGN, *options.split(), *script.split()])
    assert campaign.wait(DEADLINE_S) == 0, campaign.output()
    assert claims(results, None) == {checks.SAMPLES_ONCE, checks.REPLAYS, checks.LEARNS}
    assert [(file.name, file.read_text()) for file in saved.iterdir()] == [("precious", "weights")]


@pytest.mark.parametrize(
    ("words", "kinds", "holds"),
    [
        ("float64", "exception,everything,process", True),
        ("float32", "process", True),
        ("float64 own-generator", "process", False),
    ],
)
def test_an_exact_script_is_compared_with_undisturbed_runs(spawn, tmp_path, words, kinds, holds):
    results = tmp_path / "results"
    saved = tmp_path / "saved"
    options = f"--failures {kinds.count(',') + 1} --kinds {kinds} --results {results}"
    options += f" --checkpoints {saved} --save-every 10"
    script = [str(Path(__file__).with_name("exact.py")), str(saved), *words.split()]
    campaign = spawn([*CAMPAIGN, *options.split(), *script])
    assert campaign.wait(DEADLINE_S) == int(not holds), campaign.output()
    assert IS_EXACT in claims(results, holds), details(results)


@pytest.fixture
def meet_nan(spawn, tmp_path):
    def run(word, *, code, ranks=1):
        results = tmp_path / "results"
        options = f"--failures 2 --kinds bad-sample,bad-gpu --nproc-per-node {ranks}"
        script = [str(Path(__file__).with_name("guarded.py")), word]
        campaign = spawn([*CAMPAIGN, *options.split(), "--results", str(results), *script])
        assert campaign.wait(DEADLINE_S) == code, campaign.output()
        return results

    return run


# The ranks of a group skip a shard's batches together.
@pytest.mark.parametrize(
    ("source", "ranks", "skipped"), [("sampler", 2, 4), ("constant-batch", 1, 4), ("shards", 2, 8)]
)
def test_a_bad_sample_costs_one_batch_and_a_bad_gpu_one_restart(meet_nan, source, ranks, skipped):
    found = details(meet_nan(source, code=0, ranks=ranks))
    assert found[checks.SAMPLES_ONCE].endswith(f"and {skipped} reported as skipped")
    assert found[checks.SKIPS_BAD] == "1 skips for 1 bad samples"
    assert found[checks.EXCLUDES_BAD] == "1 excluded for 1 bad GPUs"


def test_a_script_without_skip_nonfinite_fails_at_its_first_nan_with_the_remedy(meet_nan):
    results = meet_nan("unguarded", code=1)
    assert claims(results, False) == {checks.RECOVERS}
    assert "skip_nonfinite=False" in details(results)[checks.RECOVERS]


def test_a_script_with_its_own_loader_survives_and_is_told_what_it_lacks(meet_nan):
    found = details(meet_nan("own-loader", code=0))
    assert "es.DistributedSampler" in found[checks.SKIPS_BAD]
    assert found[checks.EXCLUDES_BAD] == "1 excluded for 1 bad GPUs"


def test_the_checker_finds_a_batch_and_a_group_that_are_blamed_without_its_doing(meet_nan):
    assert claims(meet_nan("own-nans", code=1), False) == {checks.SKIPS_BAD, checks.EXCLUDES_BAD}


def test_a_script_that_does_not_start_ends_the_campaign_with_its_error(spawn, tmp_path):
    (tmp_path / "train.py").write_text("import no_such_module\n")
    campaign = spawn([*CAMPAIGN, "--results", str(tmp_path / "results"), f"{tmp_path}/train.py"])
    assert campaign.wait(DEADLINE_S) == 1
    assert "no_such_module" in campaign.output()


def test_a_campaign_without_options_leaves_the_real_checkpoints_as_they_are(spawn, tmp_path):
    script = (
        f"{ROOT}/examples/train.py --steps 1000000 --save-every 2 --checkpoints {tmp_path}/real"
    )
    (tmp_path / "real").mkdir()
    options = f"--failures 1 --kinds everything --results {tmp_path}/results"
    campaign = spawn([*CAMPAIGN, *options.split(), *script.split()])
    campaign.wait(DEADLINE_S)
    assert checks.RECOVERS in claims(tmp_path / "results", True), campaign.output()
    logs = (tmp_path / "results/everstep/logs").glob("*.log")
    assert any("the job resumes at step" in it.read_text() for it in logs)
    assert not list((tmp_path / "real").iterdir())

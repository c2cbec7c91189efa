"""Whole campaigns, typed as users type them."""

import json
import os
from pathlib import Path

import pytest

from everstep.campaign.judge import checks
from everstep.campaign.sandbox import why_not
from everstep.campaign.schedule import KINDS

ROOT = Path(__file__).parents[2]
LANGUAGE_MODEL = ROOT / "bench/language_model"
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


# A seed with which the judge has found a fault of Everstep belongs here.
@pytest.mark.parametrize("seed", [0])
def test_a_short_campaign_passes_every_check(spawn, tmp_path, seed):
    results = tmp_path / "results"
    options = f"--model tiny --nproc-per-node 2 --failures 15 --seed {seed} --rivals"
    options += f" --results {results}"
    campaign = spawn([str(LANGUAGE_MODEL), *options.split()])
    assert campaign.wait(DEADLINE_S) == 0, campaign.output()
    assert claims(results, False) == claims(results, None) == set()
    kinds = [cost["kind"] for cost in run_of(results)["costs"]]
    assert (len(kinds), set(kinds)) == (15, set(KINDS))


def test_the_judge_finds_each_mistake_of_a_sabotaged_script(spawn, tmp_path):
    results = tmp_path / "results"
    options = f"--failures 3 --kinds slow --results {results} --replay {LANGUAGE_MODEL}/task.py"
    script = [str(Path(__file__).with_name("sabotaged.py")), "--model", "tiny"]
    campaign = spawn([*CAMPAIGN, *options.split(), *script])
    assert campaign.wait(DEADLINE_S) == 1, campaign.output()
    assert claims(results, False) >= {*checks.RESULTS, checks.NO_LEAK}
    found = {it["claim"]: it["detail"] for it in run_of(results)["findings"]}
    assert "at step 50" in found[checks.REPLAYS]
    assert "had other weights after step 57" in found[checks.EQUAL_WEIGHTS]
    assert found[checks.SAMPLES_ONCE].startswith("1 samples came again")


def test_a_script_that_knows_nothing_of_it_is_judged_and_its_checkpoints_stay(spawn, tmp_path):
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


def test_a_script_that_does_not_start_ends_the_campaign_with_its_error(spawn, tmp_path):
    (tmp_path / "train.py").write_text("import no_such_module\n")
    campaign = spawn([*CAMPAIGN, "--results", str(tmp_path / "results"), f"{tmp_path}/train.py"])
    assert campaign.wait(DEADLINE_S) == 1
    assert "no_such_module" in campaign.output()

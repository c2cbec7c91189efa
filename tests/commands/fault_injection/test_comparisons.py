"""Whole campaigns for scripts without replica groups, typed as users type them."""

import json
import os
import tempfile
from pathlib import Path

import pytest

from everstep.commands.fault_injection.comparison.faults import BAD_SAMPLE, DESCRIPTIONS
from everstep.commands.fault_injection.sandbox import why_not

EXAMPLES = Path(__file__).parents[3] / "examples"
PORTED = Path(__file__).with_name("ported.py")
SMALL = "--nodes 1 --failures 1 --kinds process"
DEADLINE_S = 900.0
SKIPPING = """
import torch
import everstep as es

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(80, 4), batch_size=4, shuffle=True)
memory = es.MemoryCheckpointer({"model": model, "optimizer": optimizer}, max_skips=1)
for epoch in memory.epochs(3):
    for _, x in memory.enumerate(loader):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""

pytestmark = [pytest.mark.soak, pytest.mark.cold]


@pytest.fixture
def campaign(spawn, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if reason := why_not(os.environ):
        pytest.skip(reason)

    def run(words, code, **variables):
        """Return the details of the checks that have passed or, with code 1, that have failed."""
        process = spawn(["-m", "everstep.cli", "campaign", *words.split()], env=variables)
        assert process.wait(DEADLINE_S) == code, process.output()
        file = tmp_path / "campaign-results/results.json"
        assert file.exists(), process.output()
        findings = json.loads(file.read_text())["findings"]
        return {it["subject"]: it["detail"] for it in findings if it["holds"] is (code == 0)}

    return run


def test_a_correct_port_passes_every_fault(campaign):
    passed = campaign(f"{PORTED} directory", 0)
    faults = {it for kind, it in DESCRIPTIONS.items() if kind != BAD_SAMPLE}
    assert set(passed) >= {*faults, "object model", "object ema", "variable tokens"}


def test_a_bad_sample_is_skipped_and_the_result_is_that_of_a_run_without_it(campaign, tmp_path):
    (tmp_path / "train.py").write_text(SKIPPING)
    passed = campaign("--nodes 1 --failures 2 --kinds bad-sample,process train.py", 0)

    assert passed["a bad sample"].endswith("its data was skipped")
    assert {"a killed process", "object model"} <= set(passed)


def test_no_real_file_changes(campaign):
    # Nothing tells the campaign of this directory, and it is not among the usual ones.
    with tempfile.TemporaryDirectory(dir="/var/tmp") as out:
        Path(out, "result.json").write_text("real")
        campaign(f"--nodes 1 --failures 0 {PORTED} directory", 0, OUT=out)
        assert [(it.name, it.read_text()) for it in Path(out).iterdir()] == [
            ("result.json", "real")
        ]


def test_a_forgotten_ema_and_a_forgotten_counter_are_named(campaign, tmp_path):
    failed = campaign(f"{SMALL} --compare result.json,last.pt {PORTED} ema counter", 1)
    assert set(failed) == {"variable ema", "variable tokens", "file result.json"}
    assert failed["file result.json"].endswith("instead of 480.0")
    assert not (tmp_path / "last.pt").exists()


def test_a_stream_that_skips_twice_changes_the_model(campaign, tmp_path):
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved/last.pt").write_text("real")
    assert "object model" in campaign(
        f"{SMALL} --checkpoints saved {PORTED} stream", 1, OUT="saved"
    )
    assert (tmp_path / "saved/last.pt").read_text() == "real"


def test_the_rounding_of_three_ranks_is_no_difference(campaign):
    passed = campaign(f"{SMALL} --nproc-per-node 3 --compare result.json {PORTED}", 0)
    assert passed["object model"].startswith("within the noise")


@pytest.mark.parametrize(
    "words",
    [
        "--failures 1 --kinds node --compare checkpoint.pt {}/ddp/in_memory.py --epochs 3",
        "--failures 0 {}/restart/fsdp.py --steps 60",
        "--failures 1 --compare output/model.pt {}/restart/fsdp_in_memory.py --epochs 2",
    ],
)
def test_the_examples_pass(campaign, words):
    assert campaign(words.format(EXAMPLES), 0).keys() & DESCRIPTIONS.values()

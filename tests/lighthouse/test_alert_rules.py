"""promtool tests each example rule, on the series that a running job of each mode exports."""

import json
import re
import subprocess
import urllib.request
from pathlib import Path

import pytest
import yaml

from everstep.core.job_mode import JobMode
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import start_agent
from tests.support.kit.restarting_job import RestartingJob

pytestmark = pytest.mark.extra

EXAMPLES = Path(__file__).parents[2] / "examples"
RULES = EXAMPLES / "grafana/alerts.yaml"
MINUTES = 180
GROWS = f"0+60x{MINUTES}"
ZERO = f"0+0x{MINUTES}"
# If one metric takes this course, this alert fires, and only in these modes.
PROBLEMS = [
    ("everstep_seconds_since_step", GROWS, "JobStandsStill", set(JobMode)),
    ("everstep_group_up", ZERO, "GroupIsAway", {JobMode.REPLICA_GROUPS}),
    (
        "everstep_seconds_since_checkpoint",
        GROWS,
        "CheckpointIsOld",
        set(JobMode) - {JobMode.RESTARTS},
    ),
    *(
        (
            "everstep_seconds_since_memory_checkpoint",
            it,
            "MemoryCheckpointIsOld",
            {JobMode.MEMORY_CHECKPOINTS},
        )
        for it in (GROWS, "1 stale")
    ),
    ("everstep_condition", f"1+0x{MINUTES}", "ConditionIsOpen", set(JobMode)),
    ("up", ZERO, "LighthouseIsDown", set(JobMode)),
]


def scrape(lighthouse):
    with urllib.request.urlopen(f"{lighthouse.url}/metrics", timeout=60) as response:
        return response.read().decode() + 'up{job="everstep"} 1\n'


def case(scraped, query, samples, **courses):
    """Return a test for promtool, in which all metrics but those in `courses` keep their values."""
    series = [
        {"series": name + labels, "values": courses.get(name, f"{value}+0x{MINUTES}")}
        for name, labels, value in re.findall(r"^(\w+)(\{.*\}) (\S+)$", scraped, re.MULTILINE)
    ]
    expected = [{"labels": labels, "value": 1} for labels in samples]
    check = {"expr": query, "eval_time": f"{MINUTES}m", "exp_samples": expected}
    return {"interval": "1m", "input_series": series, "promql_expr_test": [check]}


@pytest.mark.parametrize("mode", list(JobMode))
def test_each_rule_fires_for_its_problem_and_none_for_a_healthy_or_stopped_job(
    spawn, tmp_path, mode
):
    arguments = ("memory", "directory") if mode is JobMode.MEMORY_CHECKPOINTS else ()
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        with RestartingJob(spawn, tmp_path, lighthouse, *arguments) as job:
            if mode.has_groups:
                words = [f"--lighthouse={lighthouse.url}", "--rdzv-id=run7", "--replica-groups=1"]
                words += [f"{EXAMPLES}/train.py", "--steps=1000000", f"--checkpoints={job.folder}"]
                job.agents.append(start_agent(spawn, tmp_path, *words, as_typed=True))
            else:
                job.add_node()
            figure = "step_s_ago" if mode is JobMode.RESTARTS else "saved_s_ago"
            assert job.summary_when(lambda it: it[figure] is not None)["mode"] == mode
            healthy = scrape(lighthouse)
        job.summary_when(lambda it: it["ending"])
        stopped = scrape(lighthouse)

    firing = 'max by (alertname) (ALERTS{alertstate="firing"})'
    panel = json.loads((EXAMPLES / "grafana/dashboard.json").read_text())["panels"][0]
    share = panel["targets"][0]["expr"].replace("$job", "run7")
    cases = [case(healthy, firing, []), case(healthy, f"max({share})", ["{}"])]
    for metric, course, alert, modes in PROBLEMS:
        fired = [f'{{alertname="Everstep{alert}"}}'] if mode in modes else []
        cases.append(case(healthy, firing, fired, **{metric: course}))
        cases.append(case(stopped, firing, fired if metric == "up" else [], **{metric: course}))
    file = tmp_path / "cases.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": cases}))
    result = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert set(re.findall(r"alert: Everstep(\w+)", RULES.read_text())) == {it[2] for it in PROBLEMS}

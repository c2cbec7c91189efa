"""What converted a script fails at once with code 90, and names both ways forward."""

import pytest

from everstep.errors import ConfigError
from everstep.launcher.config.options import read
from tests.support.kit.agents import script, start_agent

DEADLINE_S = 120.0
soak = pytest.mark.soak

SCRIPT = """
import os, sys
import everstep as es

print(os.environ["TORCHELASTIC_RESTART_COUNT"], file=open(sys.argv[2], "a"), flush=True)
if sys.argv[1] == "es.init_process_group()":
    es.init_process_group("gloo", min_replicas=1)
with es.Manager() as manager:
    eval(sys.argv[1].replace("()", "(range(3))"))
"""
CALLS = ("es.init_process_group()", "manager.epochs()", "manager.enumerate()")
OPTIONS = ("--max-restarts=3", "--replica-groups=auto", "--replica-groups=2 --max-restarts=3")


def assert_names_both_ways(text, name):
    words = " ".join(text.split())
    assert f"{name} was removed" in words
    assert "in-memory checkpoints" in words
    assert "native loop" in words


@pytest.mark.parametrize(
    ("call", "options"),
    [
        pytest.param(call, options, marks=() if row == column else soak)
        for row, call in enumerate(CALLS)
        for column, options in enumerate(OPTIONS)
    ],
)
def test_a_removed_call_ends_the_job_before_any_restart(spawn, tmp_path, call, options):
    starts = tmp_path / "starts"
    command = [*options.split(), "--nproc-per-node=2", script(tmp_path, SCRIPT), call, str(starts)]
    job = start_agent(spawn, tmp_path, "--no-standby", *command, as_typed=True)
    assert job.wait(DEADLINE_S) == 90, job.output()
    assert_names_both_ways(job.output(), call)
    assert set(starts.read_text().split()) == {"0"}


def test_without_a_launcher_the_message_is_shown_too(spawn):
    process = spawn(["-c", "from everstep import init_process_group; init_process_group()"])
    assert process.wait(DEADLINE_S) == 90
    assert_names_both_ways(process.output(), "es.init_process_group()")


@pytest.mark.parametrize("way", ["option", "variable", "file"])
def test_job_ranks_starts_no_worker(spawn, tmp_path, way):
    config = tmp_path / "job.toml"
    config.write_text("job_ranks = true\n")
    options = {"option": ["--job-ranks"], "variable": [], "file": [f"--config={config}"]}[way]
    variables = {"EVERSTEP_JOB_RANKS": "1"} if way == "variable" else {}
    command = [*options, "--max-restarts=3", script(tmp_path, "print('started')")]
    job = start_agent(spawn, tmp_path, *command, as_typed=True, **variables)
    assert job.wait(DEADLINE_S) == 90, job.output()
    assert "--job-ranks" in job.output()
    assert_names_both_ways(job.output(), "")
    assert not job.stdout_path.read_text()


def test_only_job_ranks_that_are_turned_on_are_refused():
    read(["train.py"], {"EVERSTEP_JOB_RANKS": "0"})
    read(["train.py", "--job-ranks"], {})
    with pytest.raises(ConfigError, match="was removed"):
        read(["--job_ranks", "train.py"], {})

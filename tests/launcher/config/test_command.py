"""`everstep run` and `everstep config show` as processes: what they print, and how they end."""

import re
import time
from pathlib import Path

import pytest

from everstep.exit_codes import ExitCode
from everstep.launcher.config.command_line import parse
from everstep.launcher.config.option_table import OPTIONS
from tests.support.processes import Spawned, Spawner
from tests.support.waiting import quickest

HELP_TIME_MAX_S = 2.0
SCREEN_LINES = 24
CLEAN = {
    "EVERSTEP_LIGHTHOUSE": "",
    "REPLICA_GROUP_ID": "",
    "EVERSTEP_TOKEN": "",
    "EVERSTEP_TOKEN_FILE": "",
}


@pytest.mark.cold
@pytest.mark.timed
def test_the_help_explains_just_the_options_of_its_examples_and_is_quick(spawn: Spawner) -> None:
    shown: list[Spawned] = []

    def took_s() -> float:
        started_at = time.monotonic()
        shown.append(spawn(["-m", "everstep.cli", "run", "--help"], env={"COLUMNS": "80"}))
        assert shown[-1].wait() == 0
        return time.monotonic() - started_at

    assert quickest(took_s, HELP_TIME_MAX_S) < HELP_TIME_MAX_S
    text = shown[0].stdout_path.read_text()
    assert len(text.splitlines()) <= 2 * SCREEN_LINES
    examples, _, rest = text.partition("Options for a first job:")
    commands = re.findall(r"^  everstep run (.*)", examples.replace("\\\n", ""), re.MULTILINE)
    has_groups = ["replica_groups" in parse(it.split(), "everstep run") for it in commands]
    assert has_groups == [False, False, True]
    assert "in-memory checkpoints" in examples.partition("  everstep run")[0]
    assert "in-memory checkpoints" in " ".join(rest.split())
    explained = set(re.findall(r"^  (--[\w-]+)", rest, flags=re.MULTILINE))
    assert explained == set(re.findall(r"--[\w-]+", " ".join(commands)))
    assert "--replica-groups N" not in text
    assert "--help-all" in rest


def test_help_all_names_every_option(spawn: Spawner) -> None:
    process = spawn(["-m", "everstep.cli", "run", "--help-all"])
    assert process.wait() == 0
    text = process.stdout_path.read_text()
    assert all(option.flag in text for option in OPTIONS)


@pytest.mark.soak
def test_options_without_effect_are_one_warning(spawn: Spawner) -> None:
    given = ["--monitor-interval", "1", "--logs-specs", "mine", "--event-log-handler", "console"]
    given += ["--ft-log-server-port=3", "--no-python", "true"]
    process = spawn(["-m", "everstep.cli", "run", *given], env=CLEAN)
    assert process.wait() == 0
    said = process.stderr_path.read_text()
    assert (
        "these options have no effect here: --monitor-interval (Worker exits are detected immediately), --logs-specs ("
        in said
    )
    assert (
        "--event-log-handler (Use `everstep events` instead), --ft-log-server-port (Everstep does not need this option)"
        in said
    )


@pytest.mark.parametrize(
    ("arguments", "code", "wrong"),
    [
        (["--nnodes"], ExitCode.USAGE, "argument --nnodes: expected one argument"),
        (["--nodes", "2", "x.py"], ExitCode.USAGE, "unrecognized arguments"),
        ([], ExitCode.USAGE, "the following arguments are required: SCRIPT"),
        (
            ["--rdzv-backend", "etcd", "x.py"],
            ExitCode.CONFIGURATION,
            "everstep: --rdzv-backend=etcd is not supported",
        ),
        (["--ft-control-only"], ExitCode.CONFIGURATION, "run `everstep lighthouse` on that host"),
        (
            ["--config", "/nonexistent.yaml"],
            ExitCode.CONFIGURATION,
            "--config /nonexistent.yaml cannot be read",
        ),
    ],
)
def test_a_wrong_command_line_is_said_and_not_run(
    spawn: Spawner, arguments: list[str], code: ExitCode, wrong: str
) -> None:
    process = spawn(["-m", "everstep.cli", "run", *arguments], env=CLEAN)
    assert process.wait() == code
    assert wrong in process.stderr_path.read_text()


def test_config_show_says_where_each_value_is_from(spawn: Spawner, tmp_path: Path) -> None:
    path = tmp_path / "job.yaml"
    path.write_text("role: '[bold]'\nmax-restarts: 3\n")
    given = ["--config", str(path), "--nproc-per-node", "2", "train.py", "--json"]
    shown = spawn(["-m", "everstep.cli", "config", "show", *given], env={"PET_NNODES": "1:2"})
    assert shown.wait() == 0
    lines = [" ".join(line.split()) for line in shown.stdout_path.read_text().splitlines()]
    for line in ("--nnodes 1:2 (PET_NNODES)", "--nproc-per-node 2 (command line)", f"--max-restarts 3 ({path})",
                 "--monitor-interval 0.1 (default)", "training_script train.py --json",
                 f"--role [bold] ({path})"):  # fmt: skip
        assert line in lines


@pytest.mark.parametrize("words", [[], ["--help"], ["-h"]])
def test_config_alone_prints_its_help(spawn: Spawner, words: list[str]) -> None:
    command = spawn(["-m", "everstep.cli", "config", *words])
    assert command.wait() == 0, command.output()
    assert "usage: everstep config" in command.output()
    assert "show" in command.output()

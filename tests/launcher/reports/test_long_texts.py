"""A command or an exception of any length is reported exactly, or is visibly left out."""

import os
import re
import signal
import subprocess

import pytest

from tests.launcher.observed_job import PATIENCE_S
from tests.launcher.reports.unattended_job import everstep
from tests.support.kit.agents import script, start_agent, stderr_of

FILES = [f"/data/corpus/english/train.{number:06}.json.gz" for number in range(30_000)]


def run(spawn, folder, source, *arguments):
    options = ("--standalone", "--no-standby", "--max-restarts", "0")
    return start_agent(spawn, folder, *options, script(folder, source, "train.py"), *arguments)


def words_in_bash(line):
    output = subprocess.check_output(["bash", "-c", rf"printf '%s\0' {line}"])
    return os.fsdecode(output).split("\0")[:-1]


@pytest.mark.parametrize(
    ("arguments", "is_printed"),
    [
        ([*FILES[:100], "a\tb\nc", "`it's`  \\t", "\x1b[2J\u2028é\udcff1"], True),
        pytest.param(FILES, False, marks=pytest.mark.soak(release=True)),
        pytest.param(FILES[:400], False, marks=pytest.mark.soak),
    ],
)
def test_the_command_to_paste_is_exact_or_is_not_printed(spawn, tmp_path, arguments, is_printed):
    source = "raise ValueError('the start ' + 'x' * 3_000_000 + ' the end')"
    agent = run(spawn, tmp_path, source, *arguments, "--lr", "0.1")
    assert agent.wait(PATIENCE_S) == 1

    why = everstep(spawn, tmp_path, "why")
    assert re.search(r"ValueError: the start x+ … x+ the end, train.py:1", why)
    commands = re.findall(r"`[^`]* train\.py (.*)`", why.replace(f"{tmp_path}/", ""))
    assert list(map(words_in_bash, commands)) == [[*arguments, "--lr", "0.1"]] * is_printed
    assert ("too long to print" in why) != is_printed


def test_a_report_names_its_job_and_a_later_one_that_has_left_none(spawn, tmp_path):
    first = run(spawn, tmp_path, "")
    assert first.wait(PATIENCE_S) == 0
    report = ("report", str(tmp_path / "report.html"))
    name = re.search(r"--job (\w+)", stderr_of(first))[1]
    said = everstep(spawn, tmp_path, *report)
    assert re.search(rf"It is of job {name} \(.*train.py\), which ended .*: FINISHED\n$", said)

    second = run(spawn, tmp_path, "import signal; print('up', flush=True); signal.pause()")
    second.expect_line("up", PATIENCE_S)
    second.kill(signal.SIGKILL)
    second.wait(PATIENCE_S)
    later = re.search(r"--job (\w+)", stderr_of(second))[1]
    for command in (report, ("why",)):
        said = everstep(spawn, tmp_path, *command)
        assert name in said
        assert re.search(f"A later job, {later}, started .* has left no report", said)

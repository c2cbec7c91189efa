"""A printed command means the same after it was pasted into a shell."""

import subprocess

import pytest

from everstep import cli
from everstep.core.commands import everstep_command

NAMES = [
    "plain",
    "night run; echo HA",
    "it's",
    '"$HOME" `id` $(id)',
    "-x",
    "--job",
    "~",
    "*",
    "é #1",
]


def pasted(line: str) -> list[str]:
    """Return the arguments that `everstep` gets when a shell runs the line."""
    script = f"everstep() {{ printf '%s\\0' \"$@\"; }}\n{line}"
    done = subprocess.run(["sh", "-c", script], capture_output=True, timeout=30, check=True)
    return done.stdout.decode().split("\0")[:-1]


@pytest.mark.parametrize("name", NAMES)
def test_any_name_comes_through_the_shell_and_the_parser(name: str) -> None:
    said = cli._parser().parse_args(pasted(everstep_command("drain", name, job=name)))
    assert (said.group, said.job) == (name, name)
    said = cli._parser().parse_args(pasted(everstep_command("nodes", "admit", name, job=name)))
    assert (said.order, said.node, said.job) == ("admit", name, name)


def test_options_without_a_value_are_omitted_and_the_script_comes_last() -> None:
    line = everstep_command("run", "a.py", lighthouse=None, role="", standalone=True, node_rank=0)
    assert line == "everstep run --standalone --node-rank 0 a.py"

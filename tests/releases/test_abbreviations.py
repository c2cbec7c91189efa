"""An abbreviated option means what it meant in the first release that understood it.

The abbreviations follow from the options in the records. If a new option breaks one, add it to the
tables in settings/abbreviations.py.
"""

import argparse
import contextlib
import io
from collections import defaultdict

import pytest

from everstep import cli
from everstep.launcher.config.command_line import make_parser
from everstep.launcher.config.option_table import BY_NAME
from tests.releases import recorded

WITH_OPTIONS_OF_RUN = ("run", "config show")
# This release read its other commands with typer, which takes no abbreviations.
ABBREVIATED_ONLY_RUN = "0.1.0"
# No release has taken an abbreviation of these flags of torchft.
ONLY_IN_FULL = {"--min_replicas", "--join_timeout_ms", "--heartbeat_timeout_ms"}


def flags_by_command(release: str) -> dict[str, set[str]]:
    flags: dict[str, set[str]] = defaultdict(lambda: {"--help"})
    for line in recorded.surface(release):
        kind, *words = line.split()
        if kind not in ("option", "command") or not words[-1].startswith("--"):
            continue
        for command in WITH_OPTIONS_OF_RUN if kind == "option" else [" ".join(words[:-1])]:
            if release != ABBREVIATED_ONLY_RUN or command in WITH_OPTIONS_OF_RUN:
                flags[command].add(words[-1])
    return flags


def parser_of(command: str) -> argparse.ArgumentParser:
    if command in WITH_OPTIONS_OF_RUN:
        return make_parser(f"everstep {command}")
    parser = cli._parser()
    if not command:
        return parser
    (commands,) = [it for it in parser._actions if isinstance(it.choices, dict)]
    return commands.choices[command]


def abbreviations_among(flags: set[str], command: str) -> dict[str, str]:
    """Return the flag that each abbreviation stood for, in a release that had these flags."""
    actions = parser_of(command)._option_string_actions
    # For each beginning of a flag: the options that it fits, each with one of its spellings.
    fitting: dict[str, dict[str, str]] = defaultdict(dict)
    for flag in sorted(flags - ONLY_IN_FULL):
        for length in range(len("--x"), len(flag)):
            fitting[flag[:length]][actions[flag].dest] = flag
    meanings = {}
    for word, options in fitting.items():
        of_torchrun = [
            flag
            for name, flag in options.items()
            if command in WITH_OPTIONS_OF_RUN
            and name in BY_NAME
            and BY_NAME[name].tool == "torchrun"
        ]
        candidates = of_torchrun or list(options.values())
        if len(candidates) == 1 and word not in flags:
            meanings[word] = candidates[0]
    return meanings


def first_meanings(command: str) -> dict[str, str]:
    meanings: dict[str, str] = {}
    for release in reversed(recorded.RELEASES):
        meanings |= abbreviations_among(flags_by_command(release).get(command, set()), command)
    return meanings


def outcome(parser: argparse.ArgumentParser, *words: str) -> object:
    """Return what the parser makes of the words: the values, or what it prints when it ends."""
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        try:
            return parser.parse_known_args(words)
        except SystemExit:
            return printed.getvalue()


COMMANDS = sorted({it for release in recorded.RELEASES for it in flags_by_command(release)})


@pytest.mark.parametrize("command", COMMANDS)
def test_every_abbreviation_of_a_release_keeps_its_meaning(command: str) -> None:
    parser = parser_of(command)
    meanings = first_meanings(command)
    assert meanings
    # The first "1" may be the option's value. The second serves a command that needs a name.
    in_full = {flag: outcome(parser, flag, "1", "1") for flag in set(meanings.values())}
    broken = {
        word: flag
        for word, flag in meanings.items()
        if outcome(parser, word, "1", "1") != in_full[flag]
    }
    assert broken == {}


def test_a_kept_abbreviation_takes_its_value_after_an_equals_sign() -> None:
    assert make_parser().parse_args(["--restart=min-healthy"]).restart_policy == "min-healthy"


def test_a_kept_abbreviation_behind_the_script_is_the_scripts() -> None:
    found = vars(make_parser().parse_args(["train.py", "--res", "a", "--no-s=1", "--h"]))
    assert found == {
        "training_script": "train.py",
        "training_script_args": ["--res", "a", "--no-s=1", "--h"],
    }

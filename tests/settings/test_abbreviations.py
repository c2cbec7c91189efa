"""An abbreviation in the table of settings/abbreviations.py wins over the other options that it fits."""

import pytest

from everstep import cli
from everstep.launcher.config.command_line import make_parser
from everstep.settings.abbreviations import KEPT_FOR_RUN


@pytest.mark.parametrize("flag", sorted(KEPT_FOR_RUN.keys() - {"--help"}))
def test_a_kept_abbreviation_means_its_option(flag):
    parser = make_parser("everstep config show")
    assert parser.parse_args([KEPT_FOR_RUN[flag], "1"]) == parser.parse_args([flag, "1"])


def test_the_other_commands_have_kept_abbreviations_too():
    assert cli._parser().parse_args(["lighthouse", "--stu", "7"]) == cli._parser().parse_args(
        ["lighthouse", "--stuck-timeout", "7"]
    )


def test_a_kept_abbreviation_takes_its_value_after_an_equals_sign() -> None:
    assert make_parser().parse_args(["--restart=min-healthy"]).restart_policy == "min-healthy"


def test_a_kept_abbreviation_behind_the_script_is_the_scripts() -> None:
    found = vars(make_parser().parse_args(["train.py", "--res", "a", "--no-s=1", "--h"]))
    assert found == {
        "training_script": "train.py",
        "training_script_args": ["--res", "a", "--no-s=1", "--h"],
    }

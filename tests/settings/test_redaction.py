"""The commands that a job shows have no secret, and are otherwise as they were typed."""

import shlex

import pytest

from everstep.launcher.config.launched import launched
from tests.launcher.config.typed import settings


def shown(line):
    (command,) = launched(settings(line), "").command
    return shlex.split(command.partition("everstep run ")[2])


@pytest.mark.parametrize(
    "line",
    [
        "x.py --db postgres://me:XXX@db.invalid/runs",
        "x.py --cache=redis://:XXX@db.invalid,redis://me:XXX@other.invalid",
        "x.py https://XXX@git.invalid/a.git",
        "x.py 'https://data.invalid/a?v=1&X-Amz-Signature=XXX&sig=XXX'",
        "x.py --dsn 'host=db password=XXX user=me'",
        """x.py --options '{"api_key": "XXX", "lr": 1}'""",
        "x.py --header 'Authorization: Bearer XXX'",
        "x.py '--password XXX' +logger.wandb_key=XXX --aws-secret-access-key XXX",
        "x.py --wandb/run.api_key XXX db@train.password=XXX redis://XXX@db.invalid",
        "x.py '{user: me, password: XXX}'",
        """x.py "['login', '--token', 'XXX']" """,
        "--health-check 'true https://XXX:XXX@node.invalid' x.py",
        "--lighthouse 'http://here:1#key=XXX' x.py",
    ],
)
def test_a_secret_is_hidden_wherever_it_stands(line):
    assert shown(line) == shlex.split(line.replace("XXX", "SECRET"))


@pytest.mark.parametrize("password", ["a@b", "a/b+c=", "a:b#c?", "1234", "it's"])
def test_a_password_is_hidden_whole_whatever_it_contains(password):
    assert shown(f'x.py "db://me:{password}@host/a"') == ["x.py", "db://me:SECRET@host/a"]


def test_a_password_may_begin_with_dashes():
    assert shown("x.py --password --Xy9") == ["x.py", "--password", "SECRET"]


def test_what_only_resembles_a_secret_stays():
    line = (
        "x.py --eos-token e --pad_token=p --text-key t --max-tokens 5 --use-auth-token --lr 1 "
        "hf://datasets/a/b@main http://host:80/a@b abfs://data@account/x --password-file f"
    )
    assert shown(line) == line.split()

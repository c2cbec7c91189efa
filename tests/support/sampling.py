"""A pytest plugin that runs a random sample of the selected tests: `--one-in N --seed S`."""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one test in N")
    parser.addoption("--seed", type=int, default=0, help="chooses the samples of tests and faults")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    yield
    seed = config.getoption("--seed")
    one_in = config.getoption("--one-in")
    if one_in < 1:
        raise pytest.UsageError("--one-in needs a number from 1")

    # The choice does not depend on the other tests, so a run that is resumed has the same sample.
    # N consecutive seeds together run every test.
    def is_chosen(item):
        return random.Random(ascii(item.nodeid)).randrange(one_in) == seed % one_in

    config.hook.pytest_deselected(items=[item for item in items if not is_chosen(item)])
    items[:] = filter(is_chosen, items)

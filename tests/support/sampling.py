"""A pytest plugin that chooses among the soak tests.

`--one-in N --seed S` runs a random sample of the selected tests. `--release` adds the tests with
the mark `soak(release=True)` to those of `make test`.
"""

import random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--one-in", type=int, default=1, metavar="N", help="run one test in N")
    parser.addoption("--seed", type=int, default=0, help="chooses the samples of tests and faults")
    parser.addoption(
        "--release", action="store_true", help="also run the tests marked soak(release=True)"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("--release"):
        config.addinivalue_line("markers", "release: added by --release to the tests that it adds")
        config.option.markexpr = "(release or not soak) and not extra and not gpu"


def pytest_itemcollected(item: pytest.Item) -> None:
    # A case with a plain `soak` of its own stays out, even if its test has `release=True`.
    marks = list(item.iter_markers("soak"))
    is_for_release = marks and all(mark.kwargs.get("release") for mark in marks)
    if is_for_release and item.config.getoption("--release"):
        item.add_marker("release")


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

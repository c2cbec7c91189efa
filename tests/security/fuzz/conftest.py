"""Shares the soak's time among the fuzz targets, and keeps their reports printable."""

import pytest

from tests.security.fuzz import cases


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    cases.share_time(
        sum(
            1
            for item in items
            if item.get_closest_marker("soak") and "tests/security/fuzz" in item.nodeid
        )
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Escape the surrogates that fuzzed input leaves in a log: xdist would end the whole run."""
    report = yield
    report.sections = [
        (title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections
    ]
    return report

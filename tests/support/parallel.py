"""A pytest plugin that sizes `-n auto`, and lets tests with the marker `timed` run alone.

Every test holds a lock on one file: a timed test exclusively, and the others shared.
"""

import contextlib
import fcntl
import os
from pathlib import Path

import pytest


def is_timed(item: pytest.Item | None) -> bool:
    return item is not None and item.get_closest_marker("timed") is not None


class TimedTestsAlone:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._held = contextlib.ExitStack()
        self._is_holding = False

    def pytest_collection_modifyitems(self, items):
        # The other workers then pause once, rather than for each of these tests.
        items.sort(key=is_timed, reverse=True)

    # This is the outermost wrapper, so that the wait does not count against the test's timeout.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        if not self._is_holding:
            self._acquire(fcntl.LOCK_EX if is_timed(item) else fcntl.LOCK_SH)
        try:
            return (yield)
        finally:
            self._is_holding = is_timed(item) and is_timed(nextitem)
            if not self._is_holding:
                self._held.close()

    def pytest_sessionfinish(self):
        self._held.close()

    def _acquire(self, kind: int) -> None:
        # While a timed test waits, its lock on the queue keeps further tests from starting.
        # Unlike flock(), lockf() gives locks that a forked child does not inherit.
        with (self._directory / "queue.lock").open("a") as queue:
            fcntl.lockf(queue, fcntl.LOCK_EX)
            running = self._held.enter_context((self._directory / "running.lock").open("a+"))
            fcntl.lockf(running, kind)


@pytest.hookimpl(optionalhook=True, wrapper=True)
def pytest_xdist_auto_num_workers():
    """Add one worker, which uses the time in which others wait for a timeout."""
    count = yield
    return count if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ else count + 1


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(TimedTestsAlone(Path(config.option.basetemp).parent))

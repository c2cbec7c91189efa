"""A pytest plugin that fails the session if it leaves a new entry at the checkout's top level."""

import fnmatch
import os
from pathlib import Path

import pytest

# Tools, builds and editors may create these while the tests run.
ALLOWED = (
    ".*_cache",
    ".*.sw?",
    ".compat",
    ".coverage*",
    ".hypothesis",
    ".venv*",
    "__pycache__",
    "build",
    "dist",
    "pytest-cache-files-*",
)


class CleanCheckout:
    def __init__(self, root: Path, entries_at_start: set[str]) -> None:
        self._root = root
        self._entries_at_start = entries_at_start
        self._running: set[str] = set()
        # Each new entry has the tests that were running when it was first seen.
        self._new_entries: dict[str, list[str]] = {}

    def pytest_runtest_logstart(self, nodeid):
        self._running.add(nodeid)

    def pytest_runtest_logfinish(self, nodeid):
        self._scan()
        self._running.discard(nodeid)

    # This comes last, after the session's fixtures and xdist's workers have ended.
    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session):
        self._scan()
        if self._new_entries and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter):
        for name, tests in sorted(self._new_entries.items()):
            when = f"during {' or '.join(tests)}" if tests else "outside any test"
            line = f"ERROR {name} was left in the checkout. It appeared {when}"
            terminalreporter.write_line(line, red=True)

    def _scan(self) -> None:
        self._new_entries = {
            name: self._new_entries.get(name, sorted(self._running))
            for name in set(os.listdir(self._root)) - self._entries_at_start
            if not any(fnmatch.fnmatch(name, pattern) for pattern in ALLOWED)
        }


def pytest_configure(config: pytest.Config) -> None:
    # Under xdist, the controller is told of every test and sets the exit code.
    if not hasattr(config, "workerinput"):
        root = config.rootpath
        config.pluginmanager.register(CleanCheckout(root, set(os.listdir(root))))

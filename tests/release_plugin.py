"""Records the tests' results for `make release-check`, and skips those that have passed."""

import os
from pathlib import Path

import pytest

PASSED_FILE_VARIABLE = "EVERSTEP_TESTS_PASSED_FILE"


class Memory:
    def __init__(self, file):
        self._file = file
        self._passed = set(file.read_text().splitlines()) if file.exists() else set()
        self._failed = set()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        deselected = [item for item in items if _name_of(item.nodeid) in self._passed]
        items[:] = [item for item in items if _name_of(item.nodeid) not in self._passed]
        config.hook.pytest_deselected(items=deselected)

    def pytest_collectreport(self, report):
        self._note_skip(report)

    def pytest_runtest_logreport(self, report):
        self._note_skip(report)
        if report.failed:
            # pytest prints failures only at the end, which can be an hour away.
            texts = [report.longreprtext, *(text for _, text in report.sections)]
            _append(self._file.with_suffix(".failed"), "\n".join([f"== {report.nodeid}", *texts]))
        if not report.passed:
            self._failed.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid not in self._failed:
            _append(self._file, _name_of(report.nodeid))

    def pytest_sessionfinish(self, session):
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self._passed:
            session.exitstatus = pytest.ExitCode.OK

    def _note_skip(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            _, _, reason = report.longrepr
            reason = " ".join(reason.removeprefix("Skipped: ").split())
            _append(self._file.with_suffix(".skipped"), f"{_name_of(report.nodeid)}: {reason}")


def _append(path, line):
    # Under xdist the reports also reach the controller, which alone writes.
    if "PYTEST_XDIST_WORKER" not in os.environ:
        with path.open("a", errors="backslashreplace") as file:
            file.write(f"{line}\n")


def _name_of(nodeid):
    return ascii(nodeid)


def pytest_configure(config):
    # A test may start pytest itself, for tests that are none of the release's.
    is_started_by_test = "PYTEST_CURRENT_TEST" in os.environ
    if PASSED_FILE_VARIABLE in os.environ and not is_started_by_test:
        config.pluginmanager.register(Memory(Path(os.environ[PASSED_FILE_VARIABLE])))

import atexit
from types import SimpleNamespace

import pytest

from everstep import cli
from everstep.replica_groups.checkpoints import agent_reports
from tests.replica_groups.checkpoints.faulty import FAULTS


@pytest.fixture
def faulty():
    """The hooks of `faulty://`."""
    yield FAULTS
    FAULTS.reset()


@pytest.fixture(autouse=True)
def no_last_line():
    """A last checkpoint that a test lets fail is not reported again when pytest exits."""
    yield
    atexit.unregister(agent_reports._print_failure)


@pytest.fixture
def rollback(monkeypatch, capsys):
    """Calls `everstep rollback`, and returns its exit code and what it has printed."""
    monkeypatch.delenv("EVERSTEP_LIGHTHOUSE", raising=False)

    def call(*arguments):
        with pytest.raises(SystemExit) as ending:
            cli.main(["rollback", *map(str, arguments)])
        return SimpleNamespace(code=ending.value.code or 0, text="".join(capsys.readouterr()))

    return call

import atexit

import pytest

from everstep.train.checkpoints import agent_reports
from tests.train.checkpoints.faulty import FAULTS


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

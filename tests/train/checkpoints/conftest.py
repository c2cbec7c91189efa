import pytest

from tests.train.checkpoints.faulty import FAULTS


@pytest.fixture
def faulty():
    """The hooks of `faulty://`."""
    yield FAULTS
    FAULTS.reset()

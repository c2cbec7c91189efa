"""What the server has imported that the tests' workers are forked from, so that none of them spends seconds on it."""

import pytest

from tests.support.forked_interpreter import preload
from tests.support.kit.worker import scripts

# A rank imports the test file that has its script, and that file imports pytest.
__all__ = ["pytest", "scripts"]

preload()

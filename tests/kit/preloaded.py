"""What the server has imported that the tests' workers are forked from, so that none of them spends seconds on it."""

from tests.kit.worker import scripts
from tests.support.forked_interpreter import preload

__all__ = ["scripts"]

preload()

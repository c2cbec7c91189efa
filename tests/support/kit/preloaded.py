"""What the server has imported that the tests' workers are forked from, so that none of them spends seconds on it."""

from tests.support.forked_interpreter import preload
from tests.support.kit.worker import scripts

__all__ = ["scripts"]

preload()

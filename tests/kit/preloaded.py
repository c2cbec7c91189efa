"""What the server has imported that the tests' workers are forked from, so that none of them spends seconds on it."""

import gc
import importlib

from tests.kit.worker import scripts

__all__ = ["scripts"]

importlib.import_module("torch._dynamo")  # an optimizer would, in each of them
gc.freeze()  # so that no worker searches or copies these objects

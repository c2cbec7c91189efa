"""tests/loops/kit.py imports this name from here."""

from tests.kit.groups import Crash

__all__ = ["Crash"]

"""Notices that the script imports Everstep, so that other scripts pay nothing for its watches.

The worker has imported the package before the script begins, so no finder or loader sees the
script's `import`. That statement only asks the package's spec whether another thread is still
importing it. This file answers that question.
"""

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec

_PACKAGE = "everstep"


def at_script_import(function: Callable[[], None]) -> None:
    """Call `function` once, when code outside of Everstep imports the package or a part of it."""
    spec = sys.modules[_PACKAGE].__spec__
    assert spec is not None

    class WatchedSpec(ModuleSpec):
        @property
        def _initializing(self) -> bool:
            importer = str(sys._getframe(1).f_globals.get("__name__"))
            if importer.partition(".")[0] != _PACKAGE:
                self.__class__ = ModuleSpec  # type: ignore[assignment]
                function()
            return False

    spec.__class__ = WatchedSpec

"""Notices that the script imports Everstep, so that other scripts pay nothing for its watches.

The worker has imported much of the package before the script begins, and a standby even more. No
finder sees an `import` of such a module. That statement only asks the module's spec whether another
thread is still importing it. This file answers that question, and is a finder for the other modules.
"""

import sys
import traceback
from collections.abc import Callable
from importlib.machinery import ModuleSpec

_PACKAGE = "everstep"


def at_script_import(function: Callable[[], None]) -> None:
    """Call `function` once, when code outside of Everstep imports the package or a part of it."""
    modules = (it for name, it in list(sys.modules.items()) if _package_of(name) == _PACKAGE)
    specs = [it.__spec__ for it in modules if type(it.__spec__) is ModuleSpec]

    def note_import() -> None:
        frames = traceback.walk_stack(sys._getframe(2))
        callers = (_package_of(it.f_globals.get("__name__")) for it, _ in frames)
        if specs and next((it for it in callers if it != "importlib"), "") != _PACKAGE:
            while specs:
                specs.pop().__class__ = ModuleSpec
            function()

    class WatchedSpec(ModuleSpec):
        @property
        def _initializing(self) -> bool:
            note_import()
            return False

    class Finder:
        def find_spec(self, name: str, *_: object, **__: object) -> None:
            if _package_of(name) == _PACKAGE:
                note_import()

    for spec in specs:
        spec.__class__ = WatchedSpec
    sys.meta_path.insert(0, Finder())


def _package_of(module: object) -> str:
    return str(module).partition(".")[0]

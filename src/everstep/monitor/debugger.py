"""Keeps the time that a person spends at pdb's prompt from counting as a hang.

Python has no hook for that: `sys.breakpointhook` sees neither `pdb.set_trace()` nor the end of a
session. So `Pdb.interaction` is wrapped, which runs for as long as the script is stopped.
Debuggers that derive from it, such as that of `torch.distributed.breakpoint()`, call it too.

Every worker imports this module, so it does not import pdb, but waits for the script to do that.
"""

import contextlib
import functools
import importlib.machinery
import sys
from collections.abc import Callable, Sequence
from types import ModuleType

# The agent and the status know the session by the names of these sections.
AGENTS_SECTION = "everstep:debugger"
MANAGERS_SECTION = "debugger"

# Each running Manager has a function here that opens a section of the given name.
section_openers: list[Callable[[str], contextlib.AbstractContextManager[None]]] = []


@functools.cache  # It runs only once.
def excuse_sessions() -> None:
    if "pdb" in sys.modules:
        _wrap_interaction(sys.modules["pdb"])
    else:
        sys.meta_path.insert(0, _WrapOnImport())


def _wrap_interaction(pdb: ModuleType) -> None:
    interaction = pdb.Pdb.interaction

    @functools.wraps(interaction)
    def excused_interaction(*args: object, **kwargs: object) -> object:
        from everstep.monitor.saves import not_a_hang

        with not_a_hang(AGENTS_SECTION), contextlib.ExitStack() as sections:
            for open_section in tuple(section_openers):
                sections.enter_context(open_section(MANAGERS_SECTION))
            return interaction(*args, **kwargs)

    pdb.Pdb.interaction = excused_interaction


class _Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        # A script may have a module of that name, for proteins.
        if hasattr(module, "Pdb") and hasattr(module.Pdb, "interaction"):
            _wrap_interaction(module)


class _WrapOnImport:
    """An import hook that finds only pdb, in the usual places."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, *_: object
    ) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "pdb" else None
        if spec is None or type(spec.loader) is not importlib.machinery.SourceFileLoader:
            return None
        spec.loader = _Loader(name, spec.loader.path)
        return spec

"""Keeps the time that a person spends at pdb's prompt from counting as a hang.

Python has no hook for that: `sys.breakpointhook` sees neither `pdb.set_trace()` nor the end of a
session. So `Pdb.interaction` is wrapped, which runs for as long as the script is stopped.
Debuggers that derive from it, such as that of `torch.distributed.breakpoint()`, call it too.

Every worker imports this module, so it does not import pdb, but waits for the script to do that.
"""

import contextlib
import functools
from collections.abc import Callable
from types import ModuleType

from everstep.import_hooks import after_import

# The agent and the status know the session by the names of these sections.
AGENTS_SECTION = "everstep:debugger"
MANAGERS_SECTION = "debugger"

# Each running Manager has a function here that opens a section of the given name.
section_openers: list[Callable[[str], contextlib.AbstractContextManager[None]]] = []


@functools.cache  # It runs only once.
def pause_timeouts_in_pdb() -> None:
    """Make hang timeouts pause at pdb's prompt, once the script has imported pdb."""
    after_import("pdb", _wrap_interaction)


def _wrap_interaction(pdb: ModuleType) -> None:
    # A script may have a module of that name, for proteins.
    if not hasattr(pdb, "Pdb") or not hasattr(pdb.Pdb, "interaction"):
        return
    interaction = pdb.Pdb.interaction

    @functools.wraps(interaction)
    def excused_interaction(*args: object, **kwargs: object) -> object:
        from everstep.monitor.saves import not_a_hang

        with not_a_hang(AGENTS_SECTION), contextlib.ExitStack() as sections:
            for open_section in tuple(section_openers):
                sections.enter_context(open_section(MANAGERS_SECTION))
            return interaction(*args, **kwargs)

    pdb.Pdb.interaction = excused_interaction

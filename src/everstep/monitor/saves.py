"""Lets a worker keep its agent from killing it before its state is saved.

- Hang timeouts pause while a rank saves, loads or copies its state.
- Before the agent kills a rank that hangs, it asks the rank to save, if the rank has offered that.
- While a rank asks for time because it saves, the agent puts off killing it.
- The agent says that it has sent SIGTERM, so that the rank does not count it as a second shutdown
  request.

All of this goes through `here.words`, the memory that this worker shares with its agent (page.py).
Without an agent nobody reads it, and nobody asks.
"""

import contextlib
import time
from collections.abc import Iterator

from everstep.monitor import page
from everstep.monitor.beats import attach, here

# The name under which the agent sees the time that a rank spends on its state.
SECTION = "everstep:checkpoint"
# This one is opened for each batch that a resume reads again (memory/loaders/progress.py).
REREAD_SECTION = "everstep:reread"
# A save in progress repeatedly asks for this much more time.
MORE_TIME_S = 5.0
# SIGTERMs that come within this time belong to one shutdown. Another launcher or a shell may pass
# its own signal on to a process that has got one directly, too.
ONE_SHUTDOWN_S = 1.0


@contextlib.contextmanager
def not_a_hang(name: str = SECTION) -> Iterator[None]:
    """Keep the agent from timing any rank during the block, as when Everstep saves the state."""
    here.describe(name, has_own_timeout=True)
    section = here.section(name)
    if section.is_open:
        yield
        return
    try:
        with section:
            yield
    finally:
        # The agent can also limit the time outside of all sections, once a rank has used any. This
        # section must not turn that limit on.
        here.mark_unused((name,))


def offer() -> None:
    """Tell the agent to ask before it kills this rank as hung."""
    attach()
    here.words[page.W_SAVE] = page.SAVE_OFFERED


def is_asked() -> bool:
    """Return whether the agent waits to kill this rank, until `withdraw` is called."""
    return here.words[page.W_SAVE] == page.SAVE_ASKED


def withdraw() -> None:
    """Tell the agent that this rank has nothing more to save."""
    here.words[page.W_SAVE] = page.SAVE_NOTHING


def ask_for_time(seconds: float = MORE_TIME_S) -> None:
    """Ask not to be killed for this long from now. This replaces any earlier request."""
    here.words[page.W_SAVING_UNTIL] = time.monotonic_ns() + int(seconds * 1e9)


def has_agent_signalled() -> bool:
    """Return whether the agent has asked this rank to end."""
    return bool(here.words[page.W_SIGNALLED])

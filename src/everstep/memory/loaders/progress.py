"""Reports progress while a resuming worker reads and discards the earlier batches of an epoch.

Some loaders have no faster way to the position of an in-memory checkpoint. It can take long, so the
agent must not mistake it for a hang.
"""

import time
from collections.abc import Iterator

from everstep.core.memory.messages import LogOnce
from everstep.memory.nodes.agent_client import AgentClient
from everstep.monitor.saves import REREAD_SECTION, not_a_hang

# The first line about the progress comes after this time.
QUIET_S = 10.0
# Larger percentages are rounded down to multiples of this. The ranks then send equal lines, which
# the agent logs only once.
PERCENT_STEP = 5


def with_progress(count: int, agent: AgentClient, why: str) -> Iterator[int]:
    """Count like `range(count)`. The caller reads one batch in each iteration."""
    if count > 0 and why:
        agent.tell(LogOnce(f"reading the epoch again up to the checkpoint, since {why}"))
    quiet_until = time.monotonic() + QUIET_S
    shown = 0
    for done in range(count):
        percent = 100 * done // count
        if percent > PERCENT_STEP:
            percent -= percent % PERCENT_STEP
        if percent > shown and time.monotonic() > quiet_until:
            shown = percent
            agent.tell(LogOnce(f"{percent} % of the {count:,} batches have been read again"))
        with not_a_hang(REREAD_SECTION):
            yield done

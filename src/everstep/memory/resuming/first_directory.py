"""Gives a job one directory, although its script may name another at each start or on each rank.

Many scripts name their output folder after the time, as Hydra does by default. The job then keeps
the directory that rank 0 has named first. The next job cannot find that, so the user is warned.
"""

import re
import time
from collections.abc import Sequence

from msgspec.structs import replace

from everstep.core.memory.choice import Choice, ResumeAction, Situation
from everstep.core.memory.history import Holdings
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers

# A script reaches its loop within this many minutes of naming its folder.
SETUP_MINUTES_MAX = 60
# These are the digits of a date with its minute. A year may come before the first.
_DIGITS_OF_TIMES = ("%m%d%H%M", "%d%m%Y%H%M", "%m%d%Y%H%M")

_NEEDS_FIXED = "The next job resumes only if it names that directory, so pass a fixed one"
_HAS_CHANGED = "the script names another directory at each start, and this job keeps {}"
_HAS_TIME = "the directory {} seems to be named after the time of this start"
_RANKS_DIFFER = "the ranks name different directories, and all of them use that of rank 0, {}"


def with_first_directory(situation: Situation, holdings: Sequence[Holdings]) -> Situation:
    """Return the situation with the directory that an earlier attempt has used, if there is one."""
    first = max(node.history.directory for node in holdings)
    return replace(situation, directory=first) if first and situation.directory else situation


def check_named_directory(agent: AgentClient, peers: Peers, named: str, choice: Choice) -> Choice:
    """Warn if the next job would miss the directory, and return the choice with a note of that.

    All ranks call this together. `named` is the directory that this rank's script has passed.
    """
    used = choice.history.directory
    named_first = peers.broadcast(named)
    warning = ""
    if named_first not in ("", used):
        warning = _HAS_CHANGED.format(used)
    elif peers.rank == 0 and choice.action is ResumeAction.START and has_recent_time(used):
        warning = _HAS_TIME.format(used)
    if warning := peers.broadcast(warning):
        if peers.local_rank == 0:
            agent.warn(f"{warning}. {_NEEDS_FIXED}")
        return replace(choice, history=replace(choice.history, is_directory_changing=True))
    if named != used:
        agent.warn(_RANKS_DIFFER.format(used))
    return choice


def has_recent_time(path: str) -> bool:
    """Return whether the path has a recent date with its minute, or a recent Unix time."""
    now = time.time()
    earliest = now - 60 * SETUP_MINUTES_MAX
    if any(earliest <= int(it) <= now for it in re.findall(r"(?<!\d)\d{10}", path)):
        return True
    digits = re.sub(r"\D", "", path)
    minutes = (now - 60 * it for it in range(SETUP_MINUTES_MAX))
    moments = (zone(it) for it in minutes for zone in (time.localtime, time.gmtime))
    return any(
        # TensorBoard names its folders like "Jan09_16-55-24".
        time.strftime("%b%d_%H-%M", it) in path
        or any(time.strftime(each, it) in digits for each in _DIGITS_OF_TIMES)
        for it in moments
    )

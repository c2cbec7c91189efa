"""Asks `everstep run` to restart its workers as replica groups.

By default the agent (`everstep run`) starts all workers as one torch.distributed world, as torchrun
does, since a model may be sharded over all of them. Only the script knows whether its ranks hold
copies of the model instead. If they do, they can run as replica groups, and the job can continue
when some of them die.
"""

import threading

from everstep.errors import ConfigError
from everstep.monitor import agent_notes
from everstep.monitor.agent_pipe import announce_note
from everstep.settings.worker_environment import Grouping, grouping

RESTART_TIMEOUT_S = 120.0


def start_again_as_groups() -> None:
    """Ask the agent for replica groups, and wait for it to end this process.

    This returns at once unless an agent has started this process as one rank of a larger world. The
    process does not exit by itself, since the other nodes would take that for a failure. Raises
    ConfigError if the process is still alive after RESTART_TIMEOUT_S.
    """
    if grouping() is not Grouping.WORLD or not agent_notes.ask_for_groups():
        return
    announce_note()
    threading.Event().wait(RESTART_TIMEOUT_S)
    raise ConfigError(
        "this script needs replica groups, but its agent did not restart it with them: add "
        "--replica-groups auto to `everstep run`"
    )

"""Asks `everstep run` to restart its workers as replica groups, or with job ranks.

By default the agent (`everstep run`) starts all workers as one torch.distributed world, as torchrun
does, since a model may be sharded over all of them. Only the script knows whether its ranks hold
copies of the model instead. If they do, they can run as replica groups, and the job can continue
when some of them die.

In a replica group, RANK and WORLD_SIZE cover that group. A script that keeps torchrun's world needs
*job ranks*, which cover all groups, and may have read both variables before it says so.
"""

import threading

from everstep.errors import ConfigError
from everstep.monitor import agent_notes
from everstep.monitor.agent_pipe import announce_note
from everstep.settings.worker_environment import Grouping, are_job_ranks_offered, grouping

RESTART_TIMEOUT_S = 120.0
# Another rank may prepare data before it asks. Under torchrun it would have this long, too.
OTHER_RANKS_TIMEOUT_S = 1800.0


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


def start_again_with_job_ranks(timeout_s: float = OTHER_RANKS_TIMEOUT_S) -> None:
    """Ask the agent for replica groups with job ranks, and wait for it to end this process.

    Call this before the process has contacted any other. It returns at once if there is no agent,
    or if the agent has no better values than this process has. Raises ConfigError if the group's
    other ranks on this node do not call it within `timeout_s`.
    """
    is_world = grouping() is Grouping.WORLD
    if not is_world and not are_job_ranks_offered():
        return
    if not agent_notes.ask_for_job_ranks():
        raise ConfigError(
            "this worker cannot write to its agent's directory to request its rank in the whole "
            "job: add --job-ranks to `everstep run`"
        )
    start_again_as_groups()
    announce_note()
    threading.Event().wait(min(timeout_s, threading.TIMEOUT_MAX))
    raise ConfigError(
        f"other ranks of this node have not called es.init_process_group() within {timeout_s:g} s: "
        "every rank must call it"
    )

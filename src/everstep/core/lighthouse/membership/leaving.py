"""Limits how long *leavers*, the groups that are being drained, wait for a newly started group.

The new group may compile for minutes, or hang. It can delay leavers in two ways:

- It is a joiner, and the leavers are the last members. They stay in order to hand their state to
  it, since the job would otherwise end (handover.py).
- It is a member already. The leavers leave at a step boundary, and cannot reach the next one until
  the new group has finished its step.

Neither wait lasts longer than the leavers' `drain_grace_s` (rule G13 of docs/internals/protocol.md).
The exceptions are longer steps, a member that is still fetching, and a script with its own timeout:
see `check_delay_of_leavers`.
"""

import itertools

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.progress import Stuck
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import Activity
from everstep.core.types import STEPS_ENOUGH, Cause

# The Manager's default `drain_grace_s`. It applies to a group that has not sent its own yet.
GRACE_S = 20.0
# The fraction of `drain_grace_s` that leavers wait. They need the rest to reach a step boundary.
PATIENT_SHARE = 0.8
# The maximum number of leavers that are examined. All wait together, so a few are enough.
SAMPLED_LEAVERS_MAX = 8


def grace_of(peer: Peer | None) -> float:
    return peer.hello.drain_grace_s if peer is not None and peer.hello.drain_grace_s else GRACE_S


def patience_s(state: JobState) -> float:
    """Return how long the leavers wait for a group that does not get ready."""
    return PATIENT_SHARE * max(map(grace_of, _sampled_leavers(state)), default=GRACE_S)


def check_delay_of_leavers(state: JobState, newcomer: Peer, *, is_stopped: bool) -> Stuck | None:
    """Check after a heartbeat whether leavers have waited too long for this member's first steps.

    A newcomer that is still fetching the state is normally not evicted, because it may be the
    only member with the state once the leavers are gone. If the whole job is being stopped
    (`is_stopped`), nobody needs that state, and the limit applies to the fetch as well.
    """
    newcomer_beat = newcomer.heartbeat
    # A heartbeat's `steps` counts the steps that this process has committed, not those of the job.
    # Once a process is warmed up, the usual limit for a hang applies to it (progress.py).
    is_warmed_up = newcomer_beat.steps >= STEPS_ENOUGH
    if not state.leaving or is_warmed_up or newcomer_beat.activity is Activity.WAITING:
        return None
    # A script with a timeout of its own (`patience_s`) is exempt, as a fetch is (G11).
    is_given_its_time = newcomer_beat.activity is Activity.RECOVERING or newcomer_beat.patience_s
    if is_given_its_time and not is_stopped:
        return None
    limit_s = patience_s(state)
    for leaver in _sampled_leavers(state):
        leaver_beat = leaver.heartbeat
        # The newcomer is to blame only if the leaver's process is older, and so has more `steps`.
        # A lead of one step proves nothing, since heartbeats are sent at different moments.
        is_older = leaver_beat.steps > newcomer_beat.steps + 1
        is_waiting = leaver_beat.activity is Activity.WAITING
        # With steps of minutes, healthy members wait for each other for longer than `limit_s`.
        has_waited_long = leaver_beat.activity_s >= max(limit_s, leaver_beat.longest_s)
        if is_older and is_waiting and has_waited_long:
            detail = f"groups that must leave have waited {limit_s:.0f} s for its first steps"
            return Stuck(newcomer.member, detail, Cause.WARMING_UP)
    return None


def _sampled_leavers(state: JobState) -> list[Peer]:
    peers = map(state.roster.of, itertools.islice(state.leaving, SAMPLED_LEAVERS_MAX))
    return [peer for peer in peers if peer is not None]

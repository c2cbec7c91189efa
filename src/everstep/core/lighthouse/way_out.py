"""Builds the texts that say which groups a job waits for, since when, and how to end the wait.

A group is *missed* if it may hold the job's state but is not connected. The groups' logs,
`everstep status`, `everstep why` and the web page all show the sentences that are built here.
"""

from collections.abc import Sequence

import msgspec

from everstep.core.commands import everstep_command
from everstep.core.lighthouse.job_config import JobConfig
from everstep.core.lighthouse.lighthouse_state import KNOWN_DEAD, JobState
from everstep.core.types import MemberId

LISTED_NAMES_MAX = 8
DAY_S = 86_400
JUST_BEGUN = "the lighthouse has just started or moved, and waits to hear from the groups"
NOTHING_YET = "nothing yet; a group that is alive connects again within seconds"


class Rival(msgspec.Struct, frozen=True):
    """One of several states of a job that exist at once: who holds it, and its last known step."""

    groups: list[str]
    step: int


def awaited_groups(state: JobState, now: float) -> dict[str, float]:
    """Return the groups that the job waits for because they may hold its state, and since when."""
    if state.current is None:
        # There is no quorum. `state.missed` also lists the strangers. But a stranger repeats its
        # Hello as long as it lives, so it counts as missed only once it has fallen silent.
        missed = {name: entry.since for name, entry in state.missed.items()}
        for name, stranger in state.strangers.items():
            if stranger.is_here(now):
                missed.pop(name, None)
            else:
                missed[name] = stranger.heard_at
        return missed
    # A job with a quorum waits for a group only during a failure round.
    if state.round is None:
        return {}
    reports = state.round.reports
    has_holder_answered = any(report.has_state for report in reports.values())
    missed = {}
    for member in state.known_members:
        cause = state.suspects.get(member)
        # The member has answered the round, waits to join without state, or is proven dead.
        if member in reports or member in state.joiners or cause in KNOWN_DEAD:
            continue
        if _has_started_anew(state, member):
            continue
        # `unanswered` lists the members that the round still waits for. A suspect is not among
        # them, unless all members have fallen silent together.
        is_awaited = member in state.round.unanswered
        # Once a member with the state has answered, only an awaited member can be missed.
        if has_holder_answered and not is_awaited:
            continue
        # The member is missed in two cases. It has not connected since the lighthouse began (it has
        # a return deadline). Or it is a suspect, and all others have answered the round.
        if member in state.return_deadlines or (cause is not None and not state.round.unanswered):
            peer = state.roster.of(member)
            heard_at = peer.heard_at if peer is not None else state.began_at
            # A stuck member still sends heartbeats. For such a member, use the round's opening.
            missed[member.replica_id] = min(heard_at, state.round.opened_at)
    return missed


def _has_started_anew(state: JobState, member: MemberId) -> bool:
    """Return whether a newer process of the member's group waits to join.

    It is not enough that the newer process is connected. Suppose it falls silent: its link stays
    open, but it stops being a joiner. founding.py accepts only a joiner as proof that the old
    member is dead, so the job keeps waiting, and the group must be shown as missed.
    """
    if not state.roster.is_replaced(member):
        return False
    return state.roster.groups[member.replica_id].member in state.joiners


def has_just_begun(state: JobState, now: float) -> bool:
    """Return whether the job waits for groups that still have time to find this lighthouse.

    Their silence proves nothing yet, so the operator must not be advised to give them up.
    """
    if state.ended or now >= state.began_at + state.config.return_timeout_s:
        return False
    if state.current is None:
        if state.are_holders_unknown:
            # The lighthouse cannot tell which groups hold the state, as after a damaged journal. So
            # it waits even if no group is missed by name.
            return True
        # A successor follows an earlier lighthouse of the same job. Its epoch is above 1, since
        # each start raises the epoch. If the journal is lost, strangers are the only sign.
        is_successor = state.epoch > 1 or bool(state.strangers)
        return is_successor and bool(awaited_groups(state, now))
    # There is a quorum. A member has a return deadline until it connects to this lighthouse.
    if not any(member in state.return_deadlines for member in state.known_members):
        return False
    is_any_group_missed = bool(awaited_groups(state, now))
    is_nobody_connected = not state.roster.groups
    return is_any_group_missed or is_nobody_connected


def describe_missed(state: JobState, now: float) -> str:
    """Return which groups are missed and what to do about it; "" if nobody is.

    While those groups still have time to connect, the text names no command.
    """
    config = state.config
    missed = awaited_groups(state, now)
    if not missed:
        return ""
    if has_just_begun(state, now):
        return JUST_BEGUN
    names = list(missed)
    since = _time_of_day(config, max(missed.values()))
    if len(names) == 1:
        return (
            f"group {names[0]} may hold the job's state, and has been missed since {since}. "
            f"{how_to_give_up(config, names[0])}"
        )
    return (
        f"groups {_listed(names)} may hold the job's state, and have been missed since {since}. "
        "Bring their processes back if they may still be alive: restarting a group discards the "
        "state that it holds. For each group that is gone for good, run a command like "
        f"`{_command(config, 'drain', names[0])}`. {how_to_begin_anew(config)}"
    )


def how_to_give_up(config: JobConfig, group: str) -> str:
    return (
        "Bring its process back if it may still be alive: restarting the group discards the state "
        "that it holds. If it is gone for good, "
        f"`{_command(config, 'drain', group)}` gives it up. {how_to_begin_anew(config)}"
    )


def how_to_begin_anew(config: JobConfig) -> str:
    return (
        f"`{_command(config, 'new-history')}` gives up all that the groups have in memory, and the "
        "job goes on from its newest checkpoint, or from step 0 without one"
    )


def choice(config: JobConfig, rivals: Sequence[Rival]) -> str:
    """Return the sentences that name each state, and the command that keeps it."""
    states = [_describe_rival(config, rival) for rival in rivals]
    return (
        f"the job has {len(rivals)} states, and none is overwritten until you choose the one to "
        f"keep: {'; '.join(states)}. The other groups then take it over. "
        f"{how_to_begin_anew(config)}"
    )


def _describe_rival(config: JobConfig, rival: Rival) -> str:
    """Return who holds this state, how far it is, and the command that keeps it."""
    # `groups` is empty if every member that holds this state shares its name with a stranger.
    # `everstep keep NAME` would then pick the stranger's state, so no command is offered.
    if not rival.groups:
        return f"the state of other processes with the same names has reached step {rival.step:,}"
    noun = "groups" if len(rival.groups) > 1 else "group"
    keep = _command(config, "keep", rival.groups[0])
    return f"the state of {noun} {_listed(rival.groups)} has reached step {rival.step:,} (`{keep}`)"


def _command(config: JobConfig, name: str, *arguments: str) -> str:
    return everstep_command(name, *arguments, job=config.job_id, lighthouse=config.address)


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - LISTED_NAMES_MAX} more" if len(names) > LISTED_NAMES_MAX else ""
    return ", ".join(names[:LISTED_NAMES_MAX]) + more


def _time_of_day(config: JobConfig, instant: float) -> str:
    minutes, seconds = divmod(int(config.unix_time_at_zero + instant) % DAY_S, 60)
    return f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02} UTC"

"""Builds the texts that say which groups a job waits for, since when, and how to end the wait.

The groups' logs, `everstep status`, `everstep why` and the dashboard all show the sentences that
are built here. A group is *missed* if it is unreachable and may hold the job's state. A *stranger*
has connected with state, but is not in the quorum.
"""

from collections.abc import Sequence

import msgspec

from everstep.core.commands import everstep_command
from everstep.core.failover.messages import Course, DuplicateJob
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.suspicions import KNOWN_DEAD
from everstep.core.name_lists import first_names
from everstep.core.types import MemberId

LISTED_NAMES_MAX = 8
DAY_S = 86_400
JUST_BEGUN = "the lighthouse has just started or moved, and is waiting for the groups to reconnect"
NOTHING_YET = "nothing yet; a group that is alive reconnects within seconds"


class ConflictingState(msgspec.Struct, frozen=True):
    """One of several states of a job that exist at once: who holds it, and its last known step."""

    groups: list[str]
    step: int


def awaited_groups(state: JobState, now: float) -> dict[str, float]:
    """Return the missed groups that the job waits for, and when each of them went missing."""
    if state.quorums.current is None:
        # There is no quorum. The job waits for the groups in `state.holders.missed`, which may hold
        # state.
        missed = {name: entry.since for name, entry in state.holders.missed.items()}
        # A stranger that keeps repeating its Hello is present. One that falls silent is missed.
        for name, stranger in state.holders.strangers.items():
            if stranger.is_here(now):
                missed.pop(name, None)
            else:
                missed[name] = stranger.last_seen_at
        return missed
    # A job with a quorum waits for a group only during a failure round.
    if state.suspicions.round is None:
        return {}
    reports = state.suspicions.round.reports
    has_holder_answered = any(report.has_state for report in reports.values())
    missed = {}
    for member in state.quorums.known_members:
        cause = state.suspicions.suspects.get(member)
        # Skip a member that has answered the round, waits to join without state, or is proven dead.
        if member in reports or member in state.joiners or cause in KNOWN_DEAD:
            continue
        if _has_newer_joiner(state, member):
            continue
        # `unanswered` lists the members whose answers the round still waits for. A round normally
        # stops waiting for a suspect.
        is_answer_needed = member in state.suspicions.round.unanswered
        # Skip a member if another one has answered with the state, and the round does not wait for
        # this one's answer.
        if has_holder_answered and not is_answer_needed:
            continue
        # The job may need this member, for its answer or for its state. It is missed in two cases:
        # 1. The member has never connected to this lighthouse, or only as a stranger.
        #    `reconnect_deadlines` lists such members, each with the time by which it must connect.
        # 2. The member is a suspect, and the round waits for no more answers. While answers are
        #    outstanding, one of them may show that another member has the state.
        has_never_connected = member in state.reconnect_deadlines
        is_suspect = cause is not None
        are_all_answers_in = not state.suspicions.round.unanswered
        if has_never_connected or (is_suspect and are_all_answers_in):
            peer = state.roster.of(member)
            last_seen_at = peer.last_seen_at if peer is not None else state.began_at
            # The time at which a member went missing is usually the time of its latest message.
            # Exception: a suspect whose training hangs still sends heartbeats. For such a suspect,
            # take the time at which the round opened.
            missed[member.replica_id] = min(last_seen_at, state.suspicions.round.opened_at)
    return missed


def _has_newer_joiner(state: JobState, member: MemberId) -> bool:
    """Return whether a newer process of the member's group waits to join.

    With such a joiner, the old member counts as dead (history_start.py), so the group is not
    missed.
    """
    is_newer_process_connected = state.roster.is_replaced(member)
    if not is_newer_process_connected:
        return False
    # The newer process may be connected, but have fallen silent. Then it is no longer a joiner.
    newer_process = state.roster.groups[member.replica_id].member
    return newer_process in state.joiners


def has_just_begun(state: JobState, now: float) -> bool:
    """Return whether the job waits for groups that still have time to find this lighthouse.

    Their silence proves nothing yet, so the operator must not be advised to declare them dead.
    """
    if state.quorums.ended or now >= state.began_at + state.config.reconnect_timeout_s:
        return False
    if state.quorums.current is None:
        if state.holders.are_unknown:
            # The lighthouse cannot tell which groups hold the state, as after a damaged journal. So
            # it waits even if no group is missed by name.
            return True
        # Groups have to find this lighthouse only if it replaces an earlier one. The job's first
        # lighthouse has the epoch 1, and a successor normally has a higher epoch. If the journal is
        # lost, the only sign of a successor is that groups arrive with state, as strangers.
        is_successor = state.quorums.epoch > 1 or bool(state.holders.strangers)
        return is_successor and bool(awaited_groups(state, now))
    # There is a quorum. A member has a reconnect deadline until it connects to this lighthouse.
    have_all_connected = all(
        member not in state.reconnect_deadlines for member in state.quorums.known_members
    )
    if have_all_connected:
        return False
    is_any_group_missed = bool(awaited_groups(state, now))
    # Before a failure round opens, no group counts as missed. But if no group at all is connected,
    # the job is waiting all the same.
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
            f"group {names[0]} may hold the job's state, and has been unreachable since {since}. "
            f"{how_to_declare_dead(state, names[0], now)}"
        )
    return (
        f"groups {first_names(names, LISTED_NAMES_MAX)} may hold the job's state, and have been unreachable since "
        f"{since}. Restore the connection to their processes if they may still be alive: "
        "restarting a group discards the state that it holds. For each group that is permanently "
        f"lost, run a command like `{_command(config, 'drain', names[0])}`. "
        f"{_about_the_state(state, now)}"
    )


def how_to_declare_dead(state: JobState, group: str, now: float) -> str:
    return (
        "Restore the connection to its process if it may still be alive: restarting the group "
        "discards the state that it holds. If it is permanently lost, "
        f"`{_command(state.config, 'drain', group)}` stops waiting for it. "
        f"{_about_the_state(state, now)}"
    )


def _about_the_state(state: JobState, now: float) -> str:
    """Suggest a new history only if no living group is known to hold the weights."""
    if any(stranger.is_here(now) for stranger in state.holders.strangers.values()):
        return "The job then continues with the state of the groups that are connected"
    return how_to_begin_anew(state.config)


def how_to_begin_anew(config: JobConfig) -> str:
    return (
        f"`{_command(config, 'new-history')}` discards the in-memory state of all groups, and the "
        "job resumes from its newest checkpoint, or from step 0 without one"
    )


def choice(config: JobConfig, states: Sequence[ConflictingState]) -> str:
    """Return the sentences that name each state, and the command that keeps it."""
    descriptions = [_describe_state(config, state) for state in states]
    return (
        f"the job has {len(states)} conflicting states, and none is overwritten until you choose "
        f"the one to keep: {'; '.join(descriptions)}. The other groups then copy it. "
        f"{how_to_begin_anew(config)}"
    )


def choice_of_job(config: JobConfig, ours: Course, duplicate: DuplicateJob) -> str:
    """Return the sentences that name two jobs of one name, and the command that keeps each."""

    def describe(course: Course, address: str) -> str:
        options = {**config.options, "lighthouse": address}
        keep = everstep_command("keep", course.group, job=config.job_id, **options)
        groups = "1 group" if course.groups == 1 else f"{course.groups} groups"
        return f"has trained from step {course.start_step:,} to {course.step:,} with {groups} (`{keep}`)"

    return (
        "two jobs have this name and endpoint, and both are paused until you choose one to keep. "
        f"This one {describe(ours, config.address)}. The other "
        f"{describe(duplicate.course, duplicate.address)}. "
        "All nodes then join the job that you keep"
    )


def _describe_state(config: JobConfig, state: ConflictingState) -> str:
    """Return who holds this state, how far it is, and the command that keeps it."""
    # `state.groups` is empty in one rare case: the quorum holds this state, and for each holder
    # there is a stranger of the same name. `everstep keep NAME` would pick the stranger's state, so
    # conflicting_states.py has omitted those names. No command can then keep the quorum's state.
    if not state.groups:
        return f"the state of other processes with the same names has reached step {state.step:,}"
    noun = "groups" if len(state.groups) > 1 else "group"
    keep = _command(config, "keep", state.groups[0])
    names = first_names(state.groups, LISTED_NAMES_MAX)
    return f"the state of {noun} {names} has reached step {state.step:,} (`{keep}`)"


def _command(config: JobConfig, name: str, *arguments: str) -> str:
    return everstep_command(name, *arguments, job=config.job_id, **config.options)


def _time_of_day(config: JobConfig, instant: float) -> str:
    minutes, seconds = divmod(int(config.unix_time_at_zero + instant) % DAY_S, 60)
    return f"{minutes // 60:02}:{minutes % 60:02}:{seconds:02} UTC"

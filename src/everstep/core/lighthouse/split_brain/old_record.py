"""Corrects the job's record in the journal when a connecting group knows of later quorums.

When the lighthouse restarts, the record may be an old copy, or lost. A process may then say Hello
with a quorum that the record lacks. strangers.py calls these functions for each Hello that it
checks. This is rule G24 of docs/internals/protocol.md.

Each record has an id. `state.quorums.record_id` is the id of this
record. `hello.record_id` is the id of the record under which the process was last welcomed. An old
copy has the same id as its original, but a lighthouse that has lost its record makes a new id.

A Hello names the newest quorum that its process has heard of (`hello.report.newest`). That quorum
is unknown if it is missing from the record (`_names_unknown_quorum` has the exact rule).

A group is *missed* if it is absent, but may have newer weights in memory. The job does not restart
from a checkpoint while a group is missed.
"""

from everstep.core.branches import Branch
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Close, Effect, Hello
from everstep.core.types import FailureRound, Log, QuorumId


def is_outdated(state: JobState, hello: Hello, branch: Branch | None) -> bool:
    """Return whether this process proves that the job has moved past the record's quorums.

    `branch` is the chain of quorums that led to the process's training state. It is None if the
    process has no such state.

    Suppose that the record ends with quorum 5, and the process is in quorum 7, which descends from
    5. Then the record is an old copy, and the result is True.

    The exception is a process that connects too late. Suppose that other processes connect first,
    and the lighthouse lets them train on from quorum 5, in a new quorum. Only then does the process
    of quorum 7 connect. Its quorum does not descend from the new one, so the result is False. The
    job now has two training states, and the operator chooses between them (conflicting_states.py).
    """
    served = state.quorums.served
    if served is None or hello.record_id != state.quorums.record_id:
        return False
    # The process's weights descend from the current quorum, and have reached a quorum that is
    # missing from the record. `has_issued` is True for the quorum ids that the record knows.
    has_later_state = (
        branch is not None
        and branch.continues(served)
        and not state.quorums.has_issued(hello.record_id, branch.newest)
    )
    # Even a process without weights may have heard of a later quorum.
    return has_later_state or _knows_later_quorum(state, hello, served)


def _knows_later_quorum(state: JobState, hello: Hello, served: Branch) -> bool:
    """Return whether the Hello names an unknown quorum that descends from the current one."""
    newest = hello.report.newest
    if newest is None or not _names_unknown_quorum(state, hello):
        return False
    # Build the branch that leads to `newest`: all ids up to it, except the skipped ones (`gaps`).
    # The name of the history stays empty, since `has_passed` does not need it.
    reported_branch = Branch(record_id=hello.record_id, history="", newest=newest, gaps=hello.gaps)
    # `has_passed` says whether the branch includes a quorum id, here that of the current quorum.
    return reported_branch.has_passed(served.newest)


def drop_quorums(state: JobState, hello: Hello, now: float) -> list[Effect]:
    """Forget the quorums of a record that this Hello has proved to be outdated.

    The members of those quorums count as missed, since each of them may hold later weights.
    """
    served = state.quorums.served
    why = f"{hello.report.member} knows quorum {hello.report.newest}, which the journal never had"
    for member in state.quorums.known_members:
        state.holders.note_missed(member.replica_id, now, served)
    closing = close_links(state, "the lighthouse's journal is out of date: reconnect")
    state.forget_history()
    return [state.persist(), Log("journal is out of date", {"why": why}), *closing]


def _names_unknown_quorum(state: JobState, hello: Hello) -> bool:
    """Return whether the newest quorum that the process has heard of is unknown here.

    A quorum from another record is always unknown. A quorum from this record is unknown if the
    record lacks it, and its id is above `state.quorums.highest_id_seen`.
    """
    newest = hello.report.newest
    if newest is None or state.quorums.has_issued(hello.record_id, newest):
        return False
    is_from_other_record = hello.record_id != state.quorums.record_id
    # `highest_id_seen` is the highest quorum id of this record that the lighthouse has read, in the
    # journal or in an earlier Hello. The comparison keeps a repeated Hello from counting again.
    return is_from_other_record or newest > state.quorums.highest_id_seen


def miss_peers_of(state: JobState, hello: Hello, now: float) -> list[Effect]:
    """Mark the peers of a process as missed, if its Hello names an unknown quorum.

    This is called only for a process without weights. `hello.peers` names some members of the
    newest quorum that the process has heard of. Those members may still hold weights.

    Nobody is marked if the operator has discarded the job's weights, or if a connected member holds
    the current quorum's weights (`has_holder`).
    """
    if (
        not _names_unknown_quorum(state, hello)
        or state.quorums.is_state_discarded
        or state.has_holder()
    ):
        return []
    others = (name for name in hello.peers if name != hello.report.member.replica_id)
    are_newly_missed = [state.holders.note_missed(name, now, branch=None) for name in others]
    return [state.persist()] if any(are_newly_missed) else []


def advance_ids_past(state: JobState, hello: Hello) -> None:
    """Begin a later epoch if needed, so that the next ids exceed all that the process knows.

    The id of a quorum or a failure round is a pair (epoch, number), so a later epoch gives higher
    ids. The lighthouse also begins an epoch at each start. Training epochs are unrelated.

    This function also keeps `state.quorums.highest_id_seen` up to date.
    """
    newest = hello.report.newest or QuorumId(0, 0)
    if hello.record_id == state.quorums.record_id:
        state.quorums.note_seen(newest)
        # The process's ids come from this record. A new epoch is needed only if they exceed the
        # most recent ids that the lighthouse has issued.
        quorum_limit = QuorumId(state.quorums.epoch, state.quorums.seq)
        round_limit = FailureRound(state.quorums.epoch, state.suspicions.rounds_opened)
    else:
        # The process's ids come from another record, so they could collide with any id of the
        # present epoch. A new epoch is needed if they belong to the present epoch or a later one.
        quorum_limit = QuorumId(state.quorums.epoch, 0)
        round_limit = FailureRound(state.quorums.epoch, 0)
    if newest > quorum_limit or hello.round > round_limit:
        state.quorums.begin_epoch(max(newest.epoch, hello.round.epoch) + 1)


def close_links(state: JobState, why: str) -> list[Effect]:
    """Forget every process. Those that live say Hello again, which is checked as usual."""
    links = [peer.link for peer in state.roster.peers() if peer.link is not None]
    state.forget_processes()
    return [Close(link, why) for link in links]

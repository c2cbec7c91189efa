"""Decides when a quorum that strangers report becomes the current one, and makes that change.

After the lighthouse has lost journal records, groups may connect with the state of a quorum other
than its current one. They are *strangers*. A *branch* is the chain of quorums that led to a state.

This is rule G24 of docs/internals/protocol.md. strangers.py tries to adopt that quorum after each
stranger's Hello, and conflicting_states.py does it when the operator keeps a stranger's state.
"""

from everstep.core.branches import Branch
from everstep.core.lighthouse.split_brain import old_record
from everstep.core.lighthouse.state import operator_advice
from everstep.core.lighthouse.state.eviction import evict_without_event
from everstep.core.lighthouse.state.holders import Stranger
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect, Persist
from everstep.core.types import Log, Quorum


def branch_to_adopt(state: JobState, now: float) -> tuple[Branch | None, str]:
    """Return the branch whose last quorum can be adopted now, or None and the reason.

    Call this only if there is at least one stranger. Do not call it while the operator has to
    choose between conflicting states (conflicting_states.py).
    """
    strangers = list(state.holders.strangers.values())
    # `served` is the branch of the current quorum, or None if there is no current quorum.
    if state.quorums.served is not None:
        # Ignore the strangers that only hold the current quorum's state, or an earlier step of it.
        strangers = [s for s in strangers if not state.quorums.served.continues(s.branch)]
        # The current quorum stays if no stranger is left. It also stays while any member in the
        # record may still reconnect.
        if not strangers or not _are_all_members_overdue(state, now):
            reason = "the lighthouse is waiting for the groups of the newest known quorum"
            return None, _explain_wait(state, now, reason)
    branch = newest_branches(strangers)[0]
    quorum = quorum_of(state, branch)
    members_missing = (
        f"the lighthouse continues from quorum {branch.newest} "
        "once it has heard from all of that quorum's members"
    )
    if quorum is None:
        return None, _explain_wait(state, now, members_missing)
    # Wait for every member of the quorum, and not just for a majority. One absent member may have
    # trained on alone, and hold a newer state.
    absent = _first_absent_group(state, quorum, now)
    if absent is not None:
        # Add the absent group to those that the job waits for because they may hold state.
        state.holders.note_missed(absent, now, branch)
        return None, _explain_wait(state, now, members_missing)
    earliest_seen_at = min(stranger.first_seen_at for stranger in strangers)
    is_in_record = state.quorums.has_issued(branch.record_id, branch.newest)
    # Suppose that other groups trained on without the strangers, saved a checkpoint, and died.
    # Those groups restart, connect as joiners, and report the checkpoint. The job should resume
    # from that checkpoint, so wait a while for a first joiner. The wait is of use only if the
    # strangers' quorum is in the record: strangers.py lets a checkpoint overrule only such a state.
    if is_in_record and not state.joiners and now < earliest_seen_at + state.config.join_timeout_s:
        return (
            None,
            "the lighthouse is waiting, because a restarted group may have a newer checkpoint",
        )
    # If the record does not know the strangers' quorum, it may lack later quorums too. A member of
    # such a later quorum may still connect, with a newer state.
    if not is_in_record and _may_newer_state_come(state, quorum, now):
        reason = "the lighthouse has lost its record; a group with newer state may still connect"
        return None, reason
    return branch, ""


def newest_branches(strangers: list[Stranger]) -> list[Branch]:
    """Return the strangers' branches that have no descendant among them, most steps first."""
    by_step = sorted(strangers, key=lambda stranger: -stranger.hello.report.step)
    branches = list(dict.fromkeys(stranger.branch for stranger in by_step))
    return [
        branch
        for branch in branches
        if not any(other.newest > branch.newest and other.continues(branch) for other in branches)
    ]


def quorum_of(state: JobState, branch: Branch) -> Quorum | None:
    """Return the branch's last quorum with its members, or None if no stranger has sent it.

    A stranger's first Hello has only the quorum's id. The lighthouse refuses that Hello, and the
    stranger then repeats it with the whole quorum.
    """
    quorums = (s.hello.quorum for s in state.holders.strangers.values() if s.branch == branch)
    return next((q for q in quorums if q is not None and q.id == branch.newest), None)


def _explain_wait(state: JobState, now: float, general_reason: str) -> str:
    """Return a text about the groups that the job waits for, or else `general_reason`."""
    return operator_advice.describe_missed(state, now) or general_reason


def _may_newer_state_come(state: JobState, quorum: Quorum, now: float) -> bool:
    """Return whether a group outside this quorum may still connect with a newer state.

    This matters if the lighthouse has lost its record's quorums. For example:

    1. Groups A and B train together, until B is cut off. A trains on, and group C joins A.
    2. A dies, and the lighthouse restarts without its quorums. Only C holds the newest state.
    3. B connects as a stranger, and reports the quorum of A and B. B has never heard of C.
    4. A restarts and connects without state. Now no member of B's quorum is left to wait for.

    To give a group like C time to connect, the lighthouse waits until `reconnects_due_at`, which is
    `reconnect_timeout_s` after its start. The exception is a quorum whose members have all come as
    strangers: none of them has moved on to a later quorum, so the lighthouse need not wait.
    """
    if not state.has_lost_quorums or now >= state.reconnects_due_at:
        return False
    seen = {stranger.hello.report.member for stranger in state.holders.strangers.values()}
    return not seen.issuperset(quorum.member_ids)


def _are_all_members_overdue(state: JobState, now: float) -> bool:
    """Return whether every member in the record has missed its deadline to reconnect."""
    deadlines = [state.reconnect_deadlines.get(member) for member in state.quorums.known_members]
    return all(deadline is not None and now >= deadline for deadline in deadlines)


def _first_absent_group(state: JobState, quorum: Quorum, now: float) -> str | None:
    """Return the first group of the quorum that the lighthouse must still wait for, or None.

    It waits until a group is here as a stranger, or is known to hold no state.
    """
    for member in quorum.member_ids:
        stranger = state.holders.strangers.get(member.replica_id)
        is_here = stranger is not None and stranger.is_here(now)
        if not is_here and member.replica_id not in state.holders.stateless:
            return member.replica_id
    return None


def adopt_branch(state: JobState, branch: Branch, now: float) -> list[Effect]:
    """Adopt the last quorum of this branch. Every connected process must say Hello again."""
    config = state.config
    quorum = quorum_of(state, branch)
    assert quorum is not None
    hellos = [s.hello for s in state.holders.strangers.values() if branch.continues(s.branch)]
    members = [*quorum.member_ids, *(hello.report.member for hello in hellos)]
    state.raise_incarnations(max(member.incarnation for member in members))
    out: list[Effect] = []
    # The record may not have known the strangers' incarnations, so a waiting joiner may have been
    # given one of the same numbers. Evicting a joiner gives it a new incarnation.
    for joiner in state.joiners:
        out += evict_without_event(state, joiner, "the lighthouse is taking over a running job")
    out += old_record.close_links(state, "the lighthouse is taking over a running job: reconnect")
    # The ids of future quorums and rounds must be higher than all that the strangers know.
    for hello in hellos:
        old_record.advance_ids_past(state, hello)
    state.adopt_branch(quorum, branch)
    for member in quorum.member_ids:
        is_stateless = member.replica_id in state.holders.stateless
        timeout_s = (
            config.suspect_reconnect_timeout_s if is_stateless else config.reconnect_timeout_s
        )
        state.expect_back(member, now + timeout_s)
    fields = {
        "quorum": str(quorum.id),
        "members": len(quorum.members),
        "epoch": state.quorums.epoch,
    }
    taken_over = Log("job taken over", {**fields, "history": state.quorums.history})
    # The evictions above may have put a Persist into `out`, with the record from before the
    # adoption. Omit that Persist, or it would overwrite the new record in the journal.
    notices = [effect for effect in out if not isinstance(effect, Persist)]
    return [state.persist(), *notices, taken_over]

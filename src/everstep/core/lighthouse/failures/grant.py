"""Closes a failure round that has been decided (rules G7 and G15 of docs/internals/protocol.md).

failure_rounds.py calls these functions once decision.py has counted the members' answers. Usually
there are *survivors*, the members that continue. They become the next quorum, and get a Grant that
says what becomes of the interrupted step. Every other member of the old quorum or of a proposal
is *excluded*. The exception is joiners that were relaying the state to each other in a tree. They
stay, and continue their transfers (rule T3).

If nobody holds the training state and the history has provably committed no step, there is no
Grant. `abandon_first_quorum` then closes the round.
"""

from everstep.core.events import EventKind, of_quorum
from everstep.core.lighthouse.failures.decision import contradicting, resolve
from everstep.core.lighthouse.state.eviction import evict
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.suspects import note_suspect
from everstep.core.lighthouse.state.suspicions import OpenRound
from everstep.core.messages import Effect, Grant, Send
from everstep.core.pause import how_others_continued
from everstep.core.types import Cause, Log, MemberId, OrderedSet, Quorum


def close_round(
    state: JobState, survivors: tuple[MemberId, ...], *, is_stopped: bool
) -> list[Effect]:
    """Make the survivors the next quorum, and send them the decision.

    `is_stopped` means that the operator has stopped the job, so no joiner stays in the quorum.
    """
    assert state.suspicions.round is not None
    assert state.quorums.current is not None
    old = state.quorums.current
    round_ = state.suspicions.round
    old_and_proposed = state.quorums.known_members
    reports = [round_.reports[m] for m in survivors]
    out: list[Effect] = []
    # A member whose report contradicts the others is faulty, and is evicted as well.
    for report in contradicting(reports):
        out += note_suspect(state, report.member, Cause.CONTRADICTORY, f"it reports {report}")
    survivors = tuple(m for m in survivors if m not in state.suspicions.suspects)
    # The resolution says what becomes of the interrupted step.
    resolution = resolve([round_.reports[m] for m in survivors])
    joiners = [] if is_stopped else _joiners_that_stay(state, round_, survivors)
    kept = OrderedSet([*survivors, *joiners])
    excluded = [m for m in old_and_proposed if m not in kept]
    new = state.quorums.continue_with({m.id: m for m in old.members if m.id in kept})
    # For each suspect, the cause for which it was suspected.
    causes = state.suspicions.close_round(excluded)
    # A group that has rejoined after a failure must not train past the job's end. Once all older
    # members have finished the training, the Grant names it as relieved: it votes on no further
    # step (ending.py).
    relieved = tuple(m for m in state.ending.relieved_in(old) if m in kept)
    for member in excluded:
        has_said_goodbye = member in state.departed
        if not has_said_goodbye:
            # Depending on the cause, this records that the member's group has failed.
            state.ending.note_evicted(member, causes.get(member))
        state.end_membership(member)
    out.append(state.persist())
    # Survivors that have the old member list get only the difference, and the others the whole
    # list. `change` is one of these two forms, and `links` are the connections that get it.
    for change, links in state.roster.member_lists_for(new, old, survivors):
        grant = Grant(
            round=round_.id,
            quorum_id=new.id,
            members=change,
            step=resolution.step,
            attempt=resolution.attempt,
            action=resolution.action,
            relieved=relieved,
        )
        out.append(Send(grant, links))
    out += _remove_members(state, excluded, old, round_, causes)
    changed = of_quorum(
        EventKind.QUORUM_CHANGED,
        new,
        old,
        round_id=round_.id,
        step=resolution.step,
        action=resolution.action.label,
        evidence=how_others_continued(pause_s=None),
    )
    out.append(changed)
    return out


def _joiners_that_stay(
    state: JobState, round_: OpenRound, survivors: tuple[MemberId, ...]
) -> list[MemberId]:
    """Return the members without state that continue with their transfers in the next quorum."""
    if not all(round_.reports[member].waits_for_tree for member in survivors):
        return []

    def can_continue(member: MemberId) -> bool:
        report = round_.reports.get(member)
        if report is None or not report.never_had_state or report.defers_join:
            return False
        is_going = member in state.leaving or member in state.departed
        is_well = state.roster.is_connected(member) and member not in state.suspicions.suspects
        return is_well and not is_going

    return list(filter(can_continue, state.quorums.member_ids))


def _remove_members(
    state: JobState,
    excluded: list[MemberId],
    old: Quorum,
    round_: OpenRound,
    causes: dict[MemberId, Cause],
) -> list[Effect]:
    """Evict the members that the Grant excludes (rule G15).

    A suspect is always evicted. `causes` has the suspects, each with its cause. Of the other
    members, two kinds are spared, and wait as joiners for the next proposal:

    - a connected member that has answered in the round that it holds no training state
    - a joiner that was only proposed, and was not yet in the `old` quorum
    """
    evicted = []
    for member in excluded:
        report = round_.reports.get(member)
        answered_without_state = report is not None and not report.has_state
        is_suspect = member in causes
        if answered_without_state and not is_suspect and state.roster.is_connected(member):
            _make_joiner_without_state(state, member)
        elif not old.is_member(member) and member in state.joiners and not is_suspect:
            # This joiner was only proposed. It stays a joiner.
            continue
        else:
            state.stop_joining(member)
            evicted.append(member)
    out: list[Effect] = []
    for member in evicted:
        why = _why_evicted(state, member, causes.get(member))
        out += evict(state, member, why)
    return out


def _make_joiner_without_state(state: JobState, member: MemberId) -> None:
    state.begin_joining(member)
    state.holders.mark_stateless(member.replica_id)


def _why_evicted(state: JobState, member: MemberId, cause: Cause | None) -> str:
    if cause is Cause.WARMING_UP:
        return "its first steps are slow: the others continue, and it will join them afterwards"
    if cause is Cause.BROKEN_PATH:
        # Some members cannot reach each other, so this group may have to stay out for a while.
        pause = state.paths.pause_of(member.replica_id)
        if pause is not None:
            return pause.why
    return "evicted from the quorum that survived a failure"


def abandon_first_quorum(state: JobState) -> list[Effect]:
    """Start the history again: all holders of the initial state died before any commit."""
    assert state.suspicions.round is not None
    assert state.quorums.current is not None
    out: list[Effect] = [Log("first quorum abandoned", {"quorum": str(state.quorums.current.id)})]
    for member in state.quorums.current.member_ids:
        if member in state.suspicions.round.reports and state.roster.is_connected(member):
            _make_joiner_without_state(state, member)
        else:
            out += evict(state, member, "the first quorum is formed again, without it")
    state.forget_history()
    return [*out, state.persist()]

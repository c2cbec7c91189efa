"""Closes a failure round that has been decided (rules G3 and G7 of docs/protocol.md).

failure_rounds.py calls these functions once decision.py has counted the members' answers. Usually
there are *survivors*, the members that go on. They become the next quorum, and get a Grant that
says what becomes of the interrupted step. Every other member of the old quorum or of a proposal
is *left out*.

If nobody holds the state and the history has provably committed no step, there is no Grant.
`abandon_founding` then closes the round.
"""

from everstep.core.lighthouse.decision import contradicting, resolve
from everstep.core.lighthouse.eviction import evict
from everstep.core.lighthouse.lighthouse_state import JobState, OpenRound
from everstep.core.lighthouse.suspects import note_suspect
from everstep.core.messages import Cause, Effect, Grant, Log, Send
from everstep.core.status.events import EventKind, of_quorum
from everstep.core.types import MemberId, OrderedSet, Quorum


def close_round(state: JobState, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
    """Make the survivors the next quorum, and send them the decision."""
    assert state.round is not None
    assert state.current is not None
    old = state.current
    round_ = state.round
    known = state.known_members
    reports = [round_.reports[m] for m in survivors]
    out: list[Effect] = []
    # A member whose report contradicts the others is faulty, and is left out as well.
    for report in contradicting(reports):
        out += note_suspect(state, report.member, Cause.CONTRADICTORY, f"it reports {report}")
    survivors = tuple(m for m in survivors if m not in state.suspects)
    resolution = resolve([round_.reports[m] for m in survivors])
    kept = OrderedSet(survivors)
    left_out = [m for m in known if m not in kept]
    new = state.new_quorum({m.id: m for m in old.members if m.id in kept})
    state.current = new
    state.round = None
    state.is_founding = False
    state.proposals.clear()
    state.latest_proposal = None
    causes = dict(state.suspects)
    state.suspects.clear()
    # The Grant names the *relieved* survivors, which vote on no further step. They have rejoined
    # after a failure, and all older members have finished the training (ending.py).
    relieved = tuple(m for m in state.ending.relieved_in(old) if m in kept)
    for member in left_out:
        has_said_goodbye = member in state.departed
        if not has_said_goodbye:
            state.ending.note_left_out(member, causes.get(member))
        state.departed.pop(member, None)
        state.leaving.discard(member)
    out.append(state.persist())
    # Those who have the old member list get only the difference, and the others the whole list.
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
    out += _leave_out(state, left_out, old, round_, causes)
    took_ms = (now - round_.opened_at) * 1000
    # No step is lost, because a Grant never takes a committed step back.
    state.how_others_went_on = f"others went on after {took_ms:.0f} ms, 0 steps lost"
    changed = of_quorum(
        EventKind.QUORUM_CHANGED,
        new,
        old,
        round_id=round_.id,
        step=resolution.step,
        action=resolution.action.name.lower(),
        evidence=state.how_others_went_on,
    )
    out.append(changed)
    return out


def _leave_out(
    state: JobState,
    left_out: list[MemberId],
    old: Quorum,
    round_: OpenRound,
    causes: dict[MemberId, Cause],
) -> list[Effect]:
    """Evict the members that the Grant leaves out (rule G7).

    A member that is left out only because it has no state becomes a joiner instead. `causes` has
    the members that were suspects, each with its cause.
    """
    evicted = []
    for member in left_out:
        report = round_.reports.get(member)
        answered_without_state = (
            report is not None and not report.has_state and member not in causes
        )
        if answered_without_state and state.roster.is_connected(member):
            _make_joiner_without_state(state, member)
        elif not old.is_member(member) and member in state.joiners and member not in causes:
            # This joiner was proposed but never switched in. It waits for the next proposal.
            continue
        else:
            state.joiners.discard(member)
            evicted.append(member)
    # fencing.py reads this table, and may have the evicted suspects' processes killed.
    state.left_out.update((member, causes[member]) for member in evicted if member in causes)
    out: list[Effect] = []
    for member in evicted:
        why = _why_left_out(state, member, causes.get(member))
        out += evict(state, member, why)
    return out


def _make_joiner_without_state(state: JobState, member: MemberId) -> None:
    state.joiners.add(member)
    # The member lives on. "Gone" means only that its group holds no state.
    state.note_gone(member.replica_id)


def _why_left_out(state: JobState, member: MemberId, cause: Cause | None) -> str:
    if cause is Cause.WARMING_UP:
        return "its first steps are slow: the others go on, and it joins them when it is done"
    if cause is Cause.BROKEN_PATH:
        pause = state.paths.pause_of(member.replica_id)
        if pause is not None:
            return pause.why
    return "left out of the quorum that survived a failure"


def abandon_founding(state: JobState) -> list[Effect]:
    """Start the history again: all holders of the initial state died before any commit."""
    assert state.round is not None
    assert state.current is not None
    out: list[Effect] = [Log("founding abandoned", {"quorum": str(state.current.id)})]
    for member in state.current.member_ids:
        if member in state.round.reports and state.roster.is_connected(member):
            _make_joiner_without_state(state, member)
        else:
            out += evict(state, member, "the first quorum is formed again, without it")
    state.forget_quorums()
    state.history = ""
    return [*out, state.persist()]

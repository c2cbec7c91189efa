"""Decides whether a failure round is complete, and what happens to the interrupted step (rule G7).

In a failure round the lighthouse collects a report from every member but the suspects.
`count_round` returns Pending, Lost or Won.

`resolve` then decides the step from the survivors' reports. If all survivors have voted on the
latest attempt, their votes commit or abort it. Otherwise they finish that attempt, and then vote.
This relies on two facts: a member votes only when its script has every result of the step, and it
never changes its vote. The rules are in docs/internals/protocol.md.
"""

from collections.abc import Collection, Hashable, Mapping, Sequence

import msgspec

from everstep.core.types import Action, LocalProtocolError, MemberId, Phase, Quorum, Report

# When reports contradict each other, at most this many of them are tried as the true one.
CANDIDATES_MAX = 16


class Pending(msgspec.Struct, frozen=True):
    """The round cannot be decided yet; `why` is for people."""

    why: str


class Lost(msgspec.Struct, frozen=True):
    """Everybody who could answer did, and nobody holds the state."""

    # No step was ever committed, so nothing of value is lost.
    is_unused: bool


class Won(msgspec.Struct, frozen=True):
    """These members, in rank order, form the next quorum."""

    survivors: tuple[MemberId, ...]


class RoundView(msgspec.Struct, frozen=True, kw_only=True):
    """What the lighthouse knows of an open round."""

    current: Quorum
    # These proposals were sent after `current`. Members that are out of reach may have adopted one.
    proposals: Sequence[Quorum]
    reports: Mapping[MemberId, Report]
    suspects: Collection[MemberId]
    # `current` is the first quorum since the job began, at step 0 or from a checkpoint.
    is_first_quorum: bool
    # These members said Goodbye. They still answer, and then they end.
    departed: Collection[MemberId] = ()
    # These suspects may be alive and hold the state.
    may_reconnect: Collection[MemberId] = ()


def count_round(view: RoundView) -> Pending | Lost | Won:
    """Decide from the answers so far.

    A missing answer gives Pending. But each call costs O(members), so the caller should wait for
    the last answer instead of calling after each one.
    """
    needed = [m for m in view.current.member_ids if m not in view.suspects]
    missing = [m for m in needed if m not in view.reports]
    if missing:
        return Pending(
            f"{len(missing)} of {len(needed)} members have not answered, {missing[0]} among them"
        )
    survivors = tuple(m for m in needed if view.reports[m].has_state)
    if not survivors:
        # If the history's first quorum has committed no step, no training is lost.
        is_unused = view.is_first_quorum and _has_provably_committed_nothing(view.current, view)
        return Lost(is_unused=is_unused)
    # Survivors that have said Goodbye are about to end. A Grant to them alone would evict the
    # suspects, and the job's state would be lost although a suspect may still hold it.
    if view.may_reconnect and all(m in view.departed for m in survivors):
        first = next(iter(view.may_reconnect))
        return Pending(
            "only members that are leaving the job have answered with the state; others may "
            f"reconnect, {first} among them"
        )
    for proposal in view.proposals:
        if proposal.id > view.current.id and _may_be_running(proposal, survivors, view):
            return Pending(
                f"proposal {proposal.id} may have been adopted by members that do not answer"
            )
    return Won(survivors)


def _has_provably_committed_nothing(quorum: Quorum, view: RoundView) -> bool:
    """Return whether a member of `quorum` reports that it never had the state.

    Such a member has never voted on a step, and a step commits only with every member's vote.
    """
    return any(m in view.reports and view.reports[m].never_had_state for m in quorum.member_ids)


def _may_be_running(proposal: Quorum, survivors: Sequence[MemberId], view: RoundView) -> bool:
    """Return whether `proposal` may have become a running quorum unnoticed.

    Suppose that the quorum is A and B, and the proposal is A alone. Both vote for it. A sees the
    vote end, adopts the proposal and trains on, but its link to the lighthouse is down. B does not
    see the vote end, and is the only one to answer the round. A Grant to B would leave the job with
    two quorums that train separately (rule G7 of docs/internals/protocol.md).

    That cannot have happened in any of these cases:

    - The proposal has no members.
    - A survivor is a member of the proposal. The proposal commits no step without it.
    - One of the proposal's members never had the state, and so has never voted on a step.
    - A survivor did not vote for the proposal. Adopting it takes every member's vote.
    """
    members = set(proposal.member_ids)
    if not members or any(survivor in members for survivor in survivors):
        return False
    if _has_provably_committed_nothing(proposal, view):
        return False
    reports = [view.reports[survivor] for survivor in survivors]
    return all(
        report.phase is Phase.VOTING and report.voted_for == proposal.id for report in reports
    )


class Resolution(msgspec.Struct, frozen=True, kw_only=True):
    """The survivors continue from committed step `step`, attempt `attempt`, with `action`.

    The action is to commit the interrupted step, to abort it, or to finish it and vote (CONTINUE).
    """

    step: int
    attempt: int
    action: Action


def resolve(reports: Sequence[Report]) -> Resolution:
    """Decide from the reports of the survivors that hold state. There must be at least one.

    Raises LocalProtocolError if the reports contradict each other, which the protocol never allows.
    """
    if not reports or not all(report.has_state for report in reports):
        raise LocalProtocolError("resolve() needs reports of members that hold state")
    step = max(report.step for report in reports)
    attempt = max(report.attempt for report in reports if report.step == step)
    latest = [report for report in reports if (report.step, report.attempt) == (step, attempt)]
    behind = [report for report in reports if (report.step, report.attempt) != (step, attempt)]
    reference = latest[0]
    # A lineage is a hash chain over the committed steps, so it must be equal at equal steps.
    for report in latest:
        if report.lineage != reference.lineage:
            raise LocalProtocolError(f"survivors on different lineages: {reference} and {report}")
    for report in behind:
        _check_that_it_can_follow(report, reference)
    # A member that is behind catches up first, and has not voted on the latest attempt. So that
    # attempt can neither commit nor abort yet.
    action = Action.CONTINUE if behind else _action_of(latest)
    return Resolution(step=step, attempt=attempt, action=action)


def contradicting(reports: Sequence[Report]) -> list[Report]:
    """Find the report with which the most reports agree. Return the reports that contradict it.

    Usually there are none. A member that sends such a report is faulty.
    """
    if _are_consistent(reports):
        return []
    candidates = _distinct(reports)[:CANDIDATES_MAX]
    # The candidate that fits the most reports is believed, together with those reports.
    believed: list[Report] = []
    for candidate in candidates:
        fitting = [report for report in reports if _are_consistent([candidate, report])]
        if len(fitting) > len(believed):
            believed = fitting
    return [report for report in reports if report not in believed]


def _distinct(reports: Sequence[Report]) -> list[Report]:
    """Return one report for each distinct claim: a lineage, attempt, phase and tag.

    The claims come in the order in which they first appear in `reports`. The order decides only
    which claims `contradicting` tries, and which claim wins a tie.
    """
    first_report: dict[Hashable, Report] = {}
    for report in reports:
        claim = (report.lineage, report.attempt, report.phase, report.tag)
        first_report.setdefault(claim, report)
    return list(first_report.values())


def _are_consistent(reports: Sequence[Report]) -> bool:
    try:
        resolve(reports)
    except LocalProtocolError:
        return False
    return True


def _action_of(reports: Sequence[Report]) -> Action:
    if not all(report.phase is Phase.VOTING for report in reports):
        return Action.CONTINUE
    # A report's `tag` is the entry that the member appends to its lineage if the step commits.
    if len({report.tag for report in reports}) > 1:
        raise LocalProtocolError(
            f"survivors voted on different results: {[report.tag for report in reports]}"
        )
    return Action.COMMIT if all(report.vote for report in reports) else Action.ABORT


def _check_that_it_can_follow(report: Report, other: Report) -> None:
    """Raise LocalProtocolError unless the sender of `report` can catch up with `other`.

    A member may be behind only because it has voted, and has not learned the vote's result yet. It
    then catches up by a late commit or abort.
    """
    if report.phase is not Phase.VOTING or report.tag is None or report.lineage is None:
        raise LocalProtocolError(
            f"{report.member} is behind {other} without having voted: {report}"
        )
    # If it is behind by attempts only, it catches up by an abort.
    if report.step == other.step:
        if report.lineage != other.lineage:
            raise LocalProtocolError(f"survivors on different lineages: {other} and {report}")
        return
    # It is behind by a step. It must have voted ok, and its commit must give the other's lineage.
    is_next = (
        report.tag.step == report.step + 1 and report.lineage.extended(report.tag) == other.lineage
    )
    if not report.vote or not is_next:
        raise LocalProtocolError(
            f"{report.member} cannot commit late to the lineage of {other}: {report}"
        )

"""The entries of a job's raw status that say what the job waits for.

`LighthouseMachine.status` joins them with those of overview.py. The sentences come from
core/lighthouse/state/operator_advice.py. The entries are:

    has_just_begun  The lighthouse has just started, and absent groups still have time to connect.
    waits           What the job is waiting for, or "".
    missed          The absent groups that it waits for, because they may hold its state.
    strangers       The groups outside of the quorum that have said Hello with such state.
    rivals          The conflicting states between which the operator has to choose.
    choice          The text that asks for that choice, or for that between two jobs, or "".
    has_twin        The job is halted, because a second one has its name and endpoint.
"""

import msgspec

from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.lighthouse.state import operator_advice
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.operator_advice import ConflictingState


def waits(
    state: JobState,
    history_start: HistoryStart,
    conflicts: list[ConflictingState],
    choice_of_job: str,
    now: float,
) -> dict[str, object]:
    """Return the entries as plain JSON values. `choice_of_job` is `DuplicateHalt.choice()`."""
    config = state.config
    has_just_begun = operator_advice.has_just_begun(state, now)

    def advice_for_operator(missed_group: str) -> str:
        if has_just_begun:
            return operator_advice.NOTHING_YET
        return operator_advice.how_to_declare_dead(state, missed_group, now)

    return {
        "has_just_begun": has_just_begun,
        "waits": operator_advice.JUST_BEGUN
        if has_just_begun
        else choice_of_job or _why_waiting(state, history_start, now),
        "missed": [
            {
                "group": group,
                "for_s": round(max(0.0, now - since), 3),
                "next": advice_for_operator(group),
            }
            for group, since in operator_advice.awaited_groups(state, now).items()
        ],
        "strangers": [
            {
                "group": group,
                "step": stranger.hello.report.step,
                "is_training": not stranger.hello.report.is_unsettled,
            }
            for group, stranger in state.holders.strangers.items()
            if stranger.is_here(now)
        ],
        "rivals": [msgspec.structs.asdict(each) for each in conflicts],
        "choice": operator_advice.choice(config, conflicts) if conflicts else choice_of_job,
        "has_twin": bool(choice_of_job),
    }


def _why_waiting(state: JobState, history_start: HistoryStart, now: float) -> str:
    if state.suspicions.round is not None:
        return operator_advice.describe_missed(state, now) or state.suspicions.round.why_undecided
    return history_start.why_nothing_begins(now) or history_start.why_waiting

"""Finds the proof that a job's script has a mistake, which no restart would cure.

An agent names the exception of a group that it suspects of a mistake (`WorkersFailed.mistake`). One
group proves nothing, since its batch or its machine may be bad. Neither do two, since a bad batch
is given to a second group. The proof is that every group of the job has raised the same exception
at the same step, and that no process is left that may hold the job's state.
"""

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.worker_book import WorkerBook
from everstep.core.rendezvous.node_messages import WorkersFailed
from everstep.core.types import BoundedDict

WITNESSES_MIN = 2
GROUPS_MAX = 10_000
TEXT_CHARS_MAX = 1000


class Mistakes:
    """Keeps what each group's latest failure in the current history was suspected to be."""

    def __init__(self, state: JobState, book: WorkerBook) -> None:
        self._state = state
        self._book = book
        self._history = ""
        self._of_group: dict[str, str] = BoundedDict(GROUPS_MAX)

    def is_proven_by(self, failed: WorkersFailed) -> bool:
        """Note an agent's report, and return whether it completes the proof."""
        history = self._state.quorums.history
        if history and history != self._history:
            self._history = history
            self._of_group.clear()
        mistake = failed.mistake[:TEXT_CHARS_MAX]
        self._of_group[failed.group[:TEXT_CHARS_MAX]] = mistake
        have_all_failed = WITNESSES_MIN <= failed.groups <= len(self._of_group)
        if not mistake or not have_all_failed:
            return False
        if any(other != mistake for other in self._of_group.values()) or self._may_anybody_go_on():
            return False
        # The user may repair the script, and start the job again at this lighthouse.
        self._of_group.clear()
        return True

    def _may_anybody_go_on(self) -> bool:
        state = self._state
        have_all_members_ended = all(
            self._book.why_ended(state.workers_of(member)) for member in state.quorums.known_members
        )
        # An elastic job may have more groups than its agents know of.
        has_further_group = any(
            peer.link is not None and peer.member.replica_id not in self._of_group
            for peer in state.roster.peers()
        )
        return has_further_group or bool(state.holders.strangers) or not have_all_members_ended

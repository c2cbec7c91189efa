"""Warns, after a committed step, of what a converted script loses while some ranks are down.

Their share of the data is skipped. Without rank 0, the script's logging and saving stop too.
"""

import time
from collections.abc import Set

from everstep.monitor import agent_notes
from everstep.replica_groups.engine.engine import Engine

# Once rank 0 has been down for this long, the job reports that it writes no checkpoints.
UNSAVED_AFTER_S = 60.0
GROUPS_NAMED_MAX = 4

_SHARE_IS_SKIPPED = "%s down, so %s of the data is skipped"
_NO_RANK_ZERO = "no rank does rank 0's work, such as logging and saving, until it rejoins"
_UNSAVED = (
    "rank 0 has been down for over a minute, and the script has no es.Checkpointer, so rank 0's "
    "checkpoints are not being written. Add es.Checkpointer(manager, DIRECTORY), which any group "
    "can write"
)


class Absence:
    """Tracks which groups are in the quorum, and warns when some are lost.

    Every rank has one. Rank 0 of the quorum's first group logs the warnings.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._ranks = engine.participant.numbers.job_ranks()
        # The numbers of the groups that were in the quorum at the latest committed step.
        self._present: Set[int] = frozenset(range(self._ranks.num_groups))
        self._rank_zero_left_at = 0.0

    def step_committed(self) -> None:
        engine = self._engine
        session = engine.participant.session
        present = session.recovery.group_numbers
        if present is not self._present:
            # When the job is stopped, one group may leave a step before the others.
            if session.runtime.view().is_departing:
                return
            self._report_lost(sorted(self._present - present), len(present))
            self._present = present
        is_unsaved = (
            0 not in present
            and not engine.live_state.has_checkpointer
            and time.monotonic() >= self._rank_zero_left_at + UNSAVED_AFTER_S
        )
        status = session.runtime.status
        if is_unsaved and not status.why_nobody_saves:
            self._warn(_UNSAVED)
        status.why_nobody_saves = _UNSAVED if is_unsaved else ""

    def _report_lost(self, lost: list[int], groups_left: int) -> None:
        if not lost:
            return
        # The share counts all groups that are down, and not only those that were just lost.
        share = f"{100 * (1 - groups_left / self._ranks.num_groups):.3g} %"
        self._warn(_SHARE_IS_SKIPPED, self._name(lost), share)
        if lost[0] == 0:
            self._rank_zero_left_at = time.monotonic()
            self._warn(_NO_RANK_ZERO)

    def _name(self, groups: list[int]) -> str:
        """Name the ranks of these groups, with the verb: "rank 1 is" or "ranks 0 to 7 are"."""
        size = self._engine.participant.ranks_per_group
        if len(groups) > GROUPS_NAMED_MAX:
            return f"{len(groups) * size} ranks are"
        if size == 1 and len(groups) == 1:
            return f"rank {groups[0]} is"
        names = (f"{it * size} to {(it + 1) * size - 1}" if size > 1 else str(it) for it in groups)
        return f"ranks {', '.join(names)} are"

    @property
    def has_rank_zero_missed_last_step(self) -> bool:
        participant = self._engine.participant
        if self._ranks.group_number == 0:
            # This group may have rejoined only after the last iteration.
            return participant.commits == 0
        session = participant.session
        has_left_since = 0 not in session.recovery.group_numbers
        return 0 not in self._present or (
            has_left_since and not session.runtime.view().is_departing
        )

    def _warn(self, text: str, *values: object) -> None:
        participant = self._engine.participant
        if not participant.is_first_rank_present():
            return
        log = participant.session.runtime.log
        line = text % values
        prefix, _ = log.describe(line, {})
        # Many scripts silence the logging of all ranks but 0.
        if self._ranks.rank == 0 or not agent_notes.leave_warning(f"{prefix} {line}"):
            log.warning("%s", line)

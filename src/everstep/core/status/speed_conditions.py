"""The conditions about a job's speed: a lasting slowdown, and the finding of `--watch-stragglers`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from everstep.core.commands import everstep_command
from everstep.core.status.conditions import KINDS, ConditionKind
from everstep.core.stragglers import wording
from everstep.core.stragglers.comparison import FindingKind
from everstep.core.stragglers.measurement import Result

_KIND_OF = {
    FindingKind.LATE_RANK: ConditionKind.SLOW_RANK,
    FindingKind.EXTRA_WORK: ConditionKind.UNEVEN_WORK,
    FindingKind.UNEVEN_WORK: ConditionKind.UNEVEN_WORK,
    FindingKind.ALL_SLOWER: ConditionKind.SLOWDOWN,
}


class LogLine(NamedTuple):
    text: str
    is_warning: bool


def speed_conditions(
    slowdown: Mapping[str, Any] | None, watched: Result | None, job_id: str
) -> dict[ConditionKind, str]:
    """Return the text of each open condition.

    `slowdown` is from training_stats.py. `watched` is None without `--watch-stragglers`.
    """
    job = None if job_id == "default" else job_id
    texts = {}
    if slowdown:
        ratio = slowdown["usual_steps_per_s"] / slowdown["steps_per_s"]
        texts[ConditionKind.SLOWDOWN] = (
            f"steps take {ratio:.1f} times as long as usual. To find the cause, run "
            f"`{everstep_command('stragglers', job=job)}`"
        )
    if watched is not None and (finding := watched.finding) is not None:
        exclude = everstep_command("nodes", "exclude", finding.node, job=job)
        remedy = wording.remedy(finding, exclude if watched.nodes > 1 else "")
        texts[_KIND_OF[finding.kind]] = f"{wording.describe(finding)} {remedy}"
    return texts


class SpeedLog:
    """Decides which changes of these conditions the job's nodes log."""

    def __init__(self) -> None:
        self._open: list[ConditionKind] = []
        # The kind and the machine of the finding that was logged. Its figures change all the time.
        self._finding: tuple[FindingKind, str] | None = None

    def take_lines(
        self, slowdown: Mapping[str, Any] | None, watched: Result | None, job_id: str
    ) -> list[LogLine]:
        """Return a line for each condition that has opened or cleared since the last call."""
        texts = speed_conditions(slowdown, watched, job_id)
        finding = watched.finding if watched is not None else None
        logged = None if finding is None else (finding.kind, finding.node)
        renewed = _KIND_OF[logged[0]] if logged and logged != self._finding else None
        lines = [LogLine(KINDS[kind].cleared, False) for kind in self._open if kind not in texts]
        for kind, text in texts.items():
            if kind not in self._open or kind is renewed:
                lines.append(LogLine(text, True))
        self._open = list(texts)
        self._finding = logged
        return lines

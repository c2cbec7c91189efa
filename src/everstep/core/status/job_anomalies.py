"""Works out from the members' heartbeats what the job has aborted or skipped, and if it diverged.

The lighthouse keeps this for the job's status. *Diverged* means that the weights are not finite.
Each member's heartbeats report its own `Anomalies`.
"""

from collections.abc import Mapping
from typing import Any

from everstep.core.batches.anomalies import Anomalies
from everstep.core.types import MemberId

TEXT_CHARS_MAX = 1000
SKIPPED_MAX = 5
ORIGINS_MAX = 8


class JobAnomalies:
    """The aborts, skipped batches and divergence of one history."""

    def __init__(self) -> None:
        self._last_abort: tuple[int, str] | None = None
        self._aborts_in_a_row = 0
        self._latest = Anomalies()
        # This is the first such warning, since the members' numbers may differ.
        self._schedule_overrun = ""
        self._diverged_at = 0
        # The groups that have reported that divergence, and whether it has begun with each.
        self._witnesses: dict[MemberId, bool] = {}

    def record(self, member: MemberId, anomalies: Anomalies) -> None:
        abort = anomalies.last_abort
        if abort is not None and (self._last_abort is None or abort[0] >= self._last_abort[0]):
            self._last_abort = abort
            self._aborts_in_a_row = anomalies.aborts_in_a_row
        if anomalies.skips >= self._latest.skips:
            self._latest = anomalies
        self._schedule_overrun = self._schedule_overrun or anomalies.schedule_overrun
        step = anomalies.diverged_at
        # A group that joins a diverged job reports its own first step, so the earliest step wins.
        if step and (not self._witnesses or step < self._diverged_at):
            self._diverged_at = step
            self._witnesses = {}
        if step and step == self._diverged_at:
            self._witnesses[member] = anomalies.is_origin
        elif not step and member in self._witnesses:
            # The script has restored its weights.
            self._witnesses = {}

    def status(self, step: int) -> dict[str, object]:
        """Return entries of the job's summary, as plain JSON values. `step` is committed."""
        abort = self._last_abort
        origins = sorted(it.replica_id for it, is_origin in self._witnesses.items() if is_origin)
        diverged = {"step": self._diverged_at, "groups": origins[:ORIGINS_MAX]}
        return {
            "last_abort": abort and {"step": abort[0], "why": abort[1][:TEXT_CHARS_MAX]},
            "aborts_in_a_row": self._aborts_in_a_row if abort and abort[0] > step else 0,
            "skips": self._latest.skips,
            "skipped": [text[:TEXT_CHARS_MAX] for text in self._latest.skipped[-SKIPPED_MAX:]],
            "set_aside": self._latest.set_aside[:TEXT_CHARS_MAX],
            "schedule_overrun": self._schedule_overrun[:TEXT_CHARS_MAX],
            "diverged": diverged if self._witnesses else None,
        }


def about_divergence(diverged: Mapping[str, Any]) -> str:
    """Return the text of the condition, given the summary's entry "diverged"."""
    groups = diverged["groups"]
    origin = f", from group{'s' if len(groups) > 1 else ''} {', '.join(groups)}" if groups else ""
    return (
        f"the job has diverged at step {diverged['step']:,}{origin}: its weights are not "
        "finite. Roll back to an earlier checkpoint (`everstep help diverged`)"
    )


def about_steps(summary: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each other entry of `JobAnomalies.status` that is not empty."""
    lines = []
    if overrun := summary["schedule_overrun"]:
        lines.append(overrun)
    # While the aborts continue, their condition names the latest.
    if (abort := summary["last_abort"]) and not summary["aborts_in_a_row"]:
        lines.append(f"latest abort, at step {abort['step']:,}: {abort['why']}")
    # Several attempts at one step may have skipped the script's batches for the same reason.
    lines += dict.fromkeys(summary["skipped"])
    if summary["skips"] > 1:
        lines.append(f"batches were skipped {summary['skips']} times in total")
    if summary["set_aside"]:
        lines.append(f"postponed until another group rejoins: {summary['set_aside']}")
    return lines

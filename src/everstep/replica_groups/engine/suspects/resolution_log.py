"""Reports failed and skipped batches and excluded groups, in the log and the job's status.

A `Resolution` is what all ranks have concluded about an aborted step or a group's death.

A fault `is_fatal` if the job has lost the group, and not only a step. Such a group `is_left_behind`
if it only hangs so far, and may wake up. `stop` says why the whole job must end, if it must. The
`skips` are then not made, and only `why_stopped` names them.
"""

from collections.abc import Callable

from everstep.core.batches.evidence import Remedy, Sample, Unreadable
from everstep.core.batches.suspect_batches import Resolution
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.suspects.sources import Trackers
from everstep.settings.redaction import redacted

# A thousand groups may fail in one step.
FAULTS_LOGGED_MAX = 3
SKIPS_SHOWN_MAX = 3


class ResolutionLog:
    """Writes the resolutions to the log and to the job's status.

    Only the main rank logs, since all ranks come to the same resolutions.
    """

    def __init__(self, trackers: Trackers, is_main: Callable[[], bool]) -> None:
        self._describe = trackers.describe
        self._is_main = is_main
        # A sentence on each of the job's latest skips. Joiners fetch these with the state.
        self.skipped: list[str] = []
        self._set_aside: set[Sample] = set()

    def note(self, resolution: Resolution, step: int, runtime: MemberRuntime) -> None:
        """Report a resolution. `step` is the number of the step that is being attempted."""
        lines = []
        for fault in resolution.faults[:FAULTS_LOGGED_MAX]:
            # A death is examined in a later step than the one in which it has happened.
            when = "" if fault.is_fatal else f"step {step}: "
            who = f"{when}group {fault.member.replica_id}"
            held = f" with {self._describe(fault.samples)}" if fault.samples else ""
            ending = "is left behind" if fault.is_left_behind else "has died"
            lines.append(f"{who} {ending if fault.is_fatal else 'has failed'}{held}: {fault.why}")
        if not resolution.stop:
            skipped = [
                f"skipped at step {step}: {self._describe(it.samples)}, which {it.why}"
                for it in resolution.skips
            ]
            skipped += [
                f"skipped at step {step}: {self._loss(it)}" for it in resolution.skipped_unreadable
            ]
            if resolution.skips_own_batches:
                skipped.append(f"skipped at step {step}: the script's batches ({resolution.abort})")
            self.skipped = [*self.skipped, *map(redacted, skipped)][-SKIPS_SHOWN_MAX:]
            lines += skipped
            postponed = [it for it in resolution.unreadable if it.remedy is Remedy.POSTPONE]
            lines += [f"postponed: {self._loss(it)}" for it in postponed[:FAULTS_LOGGED_MAX]]
        if new := resolution.set_aside - self._set_aside:
            lines.append(f"postponed until another group rejoins: {self._describe(new)}")
        self._set_aside = resolution.set_aside
        lines += [
            f"group {it.replica_id} is excluded: {why}" for it, why in resolution.excluded.items()
        ]
        if self._is_main():
            for line in lines:
                runtime.log.warning("%s", line)
        if resolution.abort:
            runtime.status.note_anomalies(last_abort=(step, redacted(resolution.abort)))
        set_aside = self._describe(resolution.set_aside) if resolution.set_aside else ""
        runtime.status.note_anomalies(skipped=tuple(self.skipped), set_aside=redacted(set_aside))

    def _loss(self, report: Unreadable) -> str:
        """Describe the unreadable data that is skipped or postponed."""
        what = report.piece or self._describe({report.sample})
        if report.remedy in (Remedy.POSTPONE, Remedy.SKIP_REST):
            what += " and the rest of that shard"
        return f"{what}, which cannot be read although other data can ({report.why})"

    def why_stopped(self, resolution: Resolution, step: int) -> str:
        named = [
            f". The batch: {self._describe(it.samples)}, which {it.why}"
            for it in resolution.skips[:1]
        ]
        named += [f". The data: {self._loss(it)}" for it in resolution.skipped_unreadable[:1]]
        if resolution.skips_own_batches:
            named.append(f". Last error: {resolution.abort}")
        return f"the job cannot complete step {step}: {resolution.stop}{''.join(named)}"

    def script_ends(self, runtime: MemberRuntime) -> None:
        if self._set_aside and self._is_main():
            text = "not trained on: %s. A group died on this batch, and no group rejoined in time to retry it"
            runtime.log.warning(text, self._describe(self._set_aside))

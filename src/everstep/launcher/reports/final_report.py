"""What `everstep run` prints when its workers have ended, and the exit code that goes with it.

While the job runs, the agent (agent.py) notes here which workers have failed, and why each replica
group has ended on this node. At the end this is printed, followed by the notes that the workers
have left in the agent's temporary folder (monitor/agent_notes.py). report.py formats the table of
failed workers.

A job without replica groups counts as one group, named WORLD.
"""

import logging
import sys
from collections.abc import Sequence
from pathlib import Path

from everstep.core.restarts.restart_events import (
    CODE_DO_NOT_RESTART,
    CODE_DRAINED,
    CODE_OK,
    GroupEnded,
)
from everstep.exit_codes import ExitCode
from everstep.launcher.config.option_table import OPTIONS
from everstep.launcher.config.settings import JobSettings
from everstep.launcher.workers.report import (
    CODE_USAGE,
    Failure,
    copy_error_file,
    failure_table,
    first_failure,
)
from everstep.logs import write_line
from everstep.monitor import agent_notes


class FinalReport:
    """Collects how the workers and groups of this node have ended, and prints that in `conclude`.

    Any thread may call `note_closed_manager`. All else belongs to the thread of the agent's loop.
    """

    def __init__(self, settings: JobSettings, scratch: Path) -> None:
        self._settings = settings
        self._scratch = scratch
        # The failures of each group in its latest attempt on this node.
        self._failures: dict[str, list[Failure]] = {}
        # The failures of each group in its previous attempt.
        self._earlier_failures: dict[str, list[Failure]] = {}
        # For each group, the failures that have led to the first rerun of the code after the loop.
        self._before_rerun: dict[str, list[Failure]] = {}
        # The text of the incident with which the lighthouse has ended the job, or "".
        self._why_job_ends = ""
        # The groups that have ended for another reason than success.
        self._ended_groups_by_reason: dict[str, list[str]] = {}
        # These keys of `_ended_groups_by_reason` only repeat why another node or group has ended.
        self._secondhand_reasons: set[str] = set()
        # The groups in which a script closed its es.Manager without an error, and exited cleanly.
        self._groups_with_closed_manager: set[str] = set()
        # Those of them that have then ended with CODE_OK.
        self._groups_finished: list[str] = []
        # The main rank has finished its script, whatever the other ranks have done.
        self.is_job_complete = False
        # The workers have only declined to train. This says why, in place of their failures.
        self.plain_message = ""

    # ---- while the job runs

    def note_failure(self, failure: Failure) -> None:
        if not self._why_job_ends:
            self._failures.setdefault(failure.group, []).append(failure)

    def first_failure_of(self, group: str) -> Failure | None:
        """Return the likely root cause among the failures in the group's latest attempt."""
        failures = self._failures.get(group)
        return first_failure(failures) if failures else None

    def forget_failures(self, group: str, *, is_rerun: bool = False) -> None:
        """Set aside the failures of a group whose workers start again, for `note_job_end`.

        `is_rerun` means that the workers start only to repeat the code after the loop.
        """
        if self._why_job_ends:
            return
        self._earlier_failures[group] = self._failures.pop(group, [])
        if is_rerun:
            self._before_rerun.setdefault(group, self._earlier_failures[group])
        else:
            self._before_rerun.pop(group, None)

    def note_job_end(self, why: str) -> None:
        """Keep the failures for which the job ends, though their groups may have started again."""
        if self._why_job_ends:
            # A node that reconnects after the failure may get a second, less informed reason.
            return
        self._why_job_ends = why
        for group, earlier in self._earlier_failures.items():
            if earlier and all(it.was_asked_to_end for it in self._failures.get(group, ())):
                self._failures[group] = earlier
        for group, first in self._before_rerun.items():
            if self._failures.get(group) is not first:
                self._failures[group] = [*first, *self._failures.get(group, ())]

    def note_closed_manager(self, group: str) -> None:
        """Note that a worker has closed its es.Manager without an error, and exited cleanly."""
        self._groups_with_closed_manager.add(group)

    def note_end(self, ended: GroupEnded) -> None:
        """Note why a group has ended on this node."""
        self.is_job_complete |= ended.is_job_complete
        if ended.is_closed_by_others:
            self._secondhand_reasons.add(ended.why)
        # `why` is "" if all went well.
        if ended.why:
            self._ended_groups_by_reason.setdefault(ended.why, []).append(ended.group)
        elif ended.code == CODE_OK and ended.group in self._groups_with_closed_manager:
            self._groups_finished.append(ended.group)

    def forget_end(self, group: str) -> None:
        """Forget why a group had ended, since an operator has revived it."""
        remaining: dict[str, list[str]] = {}
        for why, groups in self._ended_groups_by_reason.items():
            if others := [other for other in groups if other != group]:
                remaining[why] = others
        self._ended_groups_by_reason = remaining

    # ---- at the end

    def conclude(self, code: int, where_weights_are: str = "") -> int:
        """Print how the job went. Return the exit code, given the restart policy's `code`."""
        if self.plain_message:
            write_line(logging.ERROR, self.plain_message)
        elif code not in (CODE_OK, CODE_DRAINED):
            self._print_failures()
        if workers_message := agent_notes.last_line(self._scratch):
            write_line(logging.WARNING, workers_message)
        if why_checkpoint_is_missing := agent_notes.unsaved(self._scratch):
            write_line(logging.ERROR, why_checkpoint_is_missing)
        saved_step = agent_notes.saved_step(self._scratch)
        has_stopped_early = code in (CODE_OK, CODE_DRAINED) and not self._groups_with_closed_manager
        if saved_step is not None and has_stopped_early:
            write_line(
                logging.INFO, f"saved step {saved_step}; the same command resumes from there"
            )
        if where_weights_are:
            write_line(logging.WARNING, where_weights_are)
        # One group may have failed for good while the others have done the job's work. The job then
        # counts as a success, since a user who allows restarts expects failures.
        if self.is_job_complete and code == CODE_DO_NOT_RESTART:
            code = CODE_OK
        # A job whose last checkpoint is missing is not a success.
        if why_checkpoint_is_missing and code == CODE_OK:
            return ExitCode.USER_CODE
        return code

    def _print_failures(self) -> None:
        """Print why the job has failed: the table of failed workers, and why each group ended."""
        failures = [failure for group in self._failures.values() for failure in group]
        # If the agent has only stopped its healthy workers, the cause is on another node.
        were_stopped = all(it.was_asked_to_end and it.status.signal for it in failures)
        if failures and (self._settings.replica_groups or not were_stopped):
            sys.stderr.write("\n" + failure_table(self._settings.options.script, failures) + "\n")
            sys.stderr.flush()
            copy_error_file(
                first_failure(failures),
                self._settings.environment.get("TORCHELASTIC_ERROR_FILE", ""),
            )
        # Omit reasons that repeat why another node or group has ended, unless nothing else is left.
        firsthand = {
            why: groups
            for why, groups in self._ended_groups_by_reason.items()
            if why not in self._secondhand_reasons
        }
        if self._why_job_ends and self._why_job_ends not in firsthand:
            write_line(logging.ERROR, self._why_job_ends)
        if firsthand or not self._why_job_ends:
            for why, groups in (firsthand or self._ended_groups_by_reason).items():
                who = f"{_group_names(groups)}: " if groups[0] else ""
                write_line(logging.ERROR, f"{who}{why}")
        if self._groups_finished and self.is_job_complete:
            write_line(
                logging.INFO,
                f"{_group_names(self._groups_finished)} finished: the training is complete",
            )
        if any(failure.status.code == CODE_USAGE for failure in failures):
            # The script may have refused options that were meant for `everstep run`.
            _print_misplaced_options(self._settings.options.script_args)


def _print_misplaced_options(arguments: Sequence[str]) -> None:
    """Name those of the script's arguments that are options of `everstep run`, if there are any."""
    our_flags = {option.flag for option in OPTIONS}
    misplaced_flags = [word for word in arguments if word.partition("=")[0] in our_flags]
    if misplaced_flags:
        write_line(
            logging.ERROR,
            f"options of `everstep run` go before the script: {' '.join(misplaced_flags)}",
        )


def _group_names(groups: list[str]) -> str:
    word = "groups" if len(groups) > 1 else "group"
    return f"{word} {', '.join(groups)}"

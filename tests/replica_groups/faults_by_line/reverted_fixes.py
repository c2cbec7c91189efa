"""Reverts a bug fix in the agent and its workers, so that the checks have to find the bug."""

import msgspec

from everstep.core.lighthouse.completion import Completion
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.lighthouse.no_progress import NoProgressCheck


def any_group_begins_the_history():
    HistoryStart._describe_missing_donor = lambda _: ""


def the_job_is_done_when_any_group_is():
    note = Completion.note_report

    def note_report(self, link, report, now):
        report = msgspec.structs.replace(report, is_main=True, owes_iteration=False)
        return note(self, link, report, now)

    Completion.note_report = note_report


def the_start_waits_for_a_group_that_is_no_longer_restarted():
    NoProgressCheck.check = lambda *_: None

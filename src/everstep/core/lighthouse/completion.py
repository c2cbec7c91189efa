"""Decides whether a job's work is done, or fails, or needs its script's last lines once more.

The groups leave the job when the training ends, but their scripts go on: they test the model, or
export it. Those are the *last lines*. Only the agents see how they end. So an agent does not exit
when its workers have, but sends an EndReport and waits. This is rule G15 of docs/protocol.md:

1. A report shows that the training is over, and no group is left that could train on. All agents
   are told so, and stop the workers that have come too late.
2. When no agent is busy any more, the job is complete if the main rank has finished, and no group
   has raised an exception after the training.
3. Otherwise all groups start again with the final state, so that their loops are empty. If there is
   no such state, or the job's clock has run out (job_clock.py), the job fails.

Nothing here is journalled. The agents repeat their reports on each new link.
"""

from collections.abc import Iterable

from everstep.core.lighthouse.failures.incidents import Incidents
from everstep.core.lighthouse.job_clock import JobClock, JobFailure
from everstep.core.lighthouse.membership.founding import GROUP_ZERO, Founding
from everstep.core.lighthouse.membership.job_end import JobEnd
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.lighthouse.state.worker_book import WorkerBook
from everstep.core.messages import Effect, SendToNodes
from everstep.core.rendezvous.node_messages import Ending, EndOrder, EndReport, FinalState, Verdict
from everstep.core.restarts.restart_events import CODE_FAILED

# If a restarted script exits before it has joined, the others get this long to do the same. They
# may all have found that nothing is left to do.
OTHERS_EXIT_WITHIN_S = 60.0

_FAILED_IN_LOOP = (
    "the main rank has raised an exception within the script's loop, and the training has ended "
    "before it was back"
)
_CANNOT_RERUN = (
    "{why}, and the script's last lines cannot run again with the final state (`everstep help "
    "after the loop`)"
)


class Completion:
    """Keeps the agents' reports by their links."""

    def __init__(
        self,
        state: JobState,
        book: WorkerBook,
        founding: Founding,
        clock: JobClock,
        end: JobEnd,
        incidents: Incidents,
    ) -> None:
        self._state = state
        self._book = book
        self._founding = founding
        self._clock = clock
        self._end = end
        self._incidents = incidents
        self._reports: dict[int, EndReport] = {}
        self._busy: set[int] = set()
        # The links whose reports show that the training is over. Some may have closed.
        self._after_training: dict[int, EndReport] = {}
        # The links whose scripts have exited before they had joined, each with the time.
        self._never_joined: dict[int, float] = {}
        # The latest verdict that all agents have got about this history, if any.
        self._verdict: Verdict | None = None
        # A lost agent may be back by this time, and its report may change any verdict.
        self._patient_until = 0.0
        # These groups have left the job with the state, and no agent will report on their scripts.
        self._unwatched_finishers: set[str] = set()

    def expect_agents(self, now: float) -> None:
        """Give agents time to connect again, after a link has closed or the lighthouse restarted."""
        self._patient_until = now + self._state.config.return_timeout_s

    def next_deadline(self) -> float | None:
        if self._is_open:
            return self._patient_until or None
        first = next(iter(self._never_joined.values()), None)
        return None if first is None else first + OTHERS_EXIT_WITHIN_S

    @property
    def _is_open(self) -> bool:
        """Whether the training is over, and the job's outcome is yet to be decided."""
        return self._verdict in (Verdict.TRAINING_IS_OVER, Verdict.WAIT)

    # ---- what is heard

    def note_report(self, link: int, report: EndReport, now: float) -> list[Effect]:
        is_new_link = link not in self._reports
        self._reports[link] = report
        self._busy.discard(link)
        if report.is_busy:
            self._busy.add(link)
        if is_new_link:
            self._book.given_up.pop(report.group, None)
        if report.ending is Ending.NEVER_JOINED and not report.is_busy:
            self._never_joined.setdefault(link, now)
        else:
            self._never_joined.pop(link, None)
        is_after_training = report.is_after_training or report.ending is Ending.TOO_LATE
        if is_after_training and self._verdict is Verdict.COMPLETE:
            return _order(Verdict.COMPLETE, [link])
        if is_after_training:
            self._after_training[link] = report
        else:
            self._after_training.pop(link, None)
        return _order(Verdict.TRAINING_IS_OVER, [link]) if is_new_link and self._is_open else []

    def link_closed(self, link: int, now: float) -> None:
        if (report := self._reports.pop(link, None)) is None:
            return
        if not report.is_last:
            self.expect_agents(now)
        self._busy.discard(link)
        self._never_joined.pop(link, None)
        if not self._reports:
            self._forget(self._verdict if self._verdict is Verdict.COMPLETE else None)

    def note_goodbye(self, peer: Peer) -> None:
        """Note that a member has left on purpose, with the state."""
        agents = map(self._book.agent_of.get, peer.hello.workers)
        if not any(agent in self._reports for agent in agents):
            self._unwatched_finishers.add(peer.member.replica_id)

    def note_training(self, step: int) -> list[Effect]:
        """Note that a member holds the state of this step. The reports of earlier ends are void."""
        out: list[Effect] = []
        if self._is_open:
            # The script has a second Manager.
            out = _order(Verdict.GO_AHEAD, self._reports)
            self._after_training.clear()
        self._verdict = None
        if self._after_training:
            passed = [link for link, report in self._after_training.items() if report.step < step]
            for link in passed:
                del self._after_training[link]
            out += _order(Verdict.GO_AHEAD, filter(self._reports.__contains__, passed))
        return out

    # ---- what is decided

    def judge_failures(self, now: float) -> list[Effect]:
        """End the job if its clock says so. After the training, only a rerun asks the clock."""
        failure = None if self._is_open else self._clock.judge(now)
        return [] if failure is None else self._fail(failure)

    def tick(self, now: float) -> list[Effect]:
        if self._patient_until and now >= self._patient_until:
            self._patient_until = 0.0
        out: list[Effect] = []
        if self._after_training and not self._is_open and self._can_nobody_train_on():
            out += self._tell_all(Verdict.TRAINING_IS_OVER)
        if not self._is_open:
            return self._judge_never_joined(now)
        return out if self._busy or self._patient_until else out + self._judge_last_lines(now)

    def _can_nobody_train_on(self) -> bool:
        if self._state.has_holder():
            return False
        # A member may be silent, as after a loss of power. If another group has finished its
        # script, the silent one has no step left to make either.
        endings = (report.ending for report in self._after_training.values())
        return Ending.FINISHED in endings or self._founding.is_state_gone

    def _judge_last_lines(self, now: float) -> list[Effect]:
        # A node that has given up or was drained has left, and its last report still counts.
        reports = [*(self._reports | self._after_training).values()]
        last_step = max((report.step for report in reports), default=0)
        has_run_out = any(report.has_run_out for report in reports)
        in_training = [
            report
            for report in reports
            if report.ending is Ending.RAISED and not report.is_after_training
        ]
        raised = [report.group for report in reports if report.owes_last_lines]
        if not has_run_out:
            # Nobody knows where this loop ends, so whatever follows the last step counts.
            raised += [report.group for report in in_training if report.step == last_step]
        has_main_finished = bool(self._unwatched_finishers) or any(
            report.is_main and report.ending is Ending.FINISHED for report in reports
        )
        if has_main_finished and not raised:
            self._clock.begin_anew()
            return self._tell_all(Verdict.COMPLETE) + self._state.forget_steps()
        for report in in_training:
            # A rerun skips the loop. It would hide that the main rank has failed at its work there.
            is_in_last_iteration = has_run_out and report.step == last_step
            is_irreplaceable = report.needs_group_zero and report.has_mistake
            if report.is_main and (is_in_last_iteration or is_irreplaceable):
                return self._fail(JobFailure(_FAILED_IN_LOOP, CODE_FAILED))
        if raised:
            return self._rerun(f"group {raised[0]} has failed after the training", raised, now)
        return self._rerun("the main rank has not finished its script", raised, now)

    def _rerun(self, why: str, raised: list[str], now: float) -> list[Effect]:
        """Have all groups run the last lines again, or fail if they cannot."""
        reports = self._reports.values()
        needs_group_zero = any(report.needs_group_zero for report in reports)
        needed = [*raised, *(it.group for it in self._after_training.values() if it.is_main)]
        needed += [GROUP_ZERO] * needs_group_zero
        if given_up := next(filter(None, map(self._book.given_up.get, needed)), None):
            why = f"{why}: {given_up.cause}; {given_up.then}"
            return self._fail(JobFailure(why, given_up.exit_code))
        if not all(report.may_rerun for report in reports):
            return self._fail(JobFailure(f"{why}; no restart", CODE_FAILED))
        # Each node of a group keeps its own ranks' part.
        keepers = {it.group for it in reports if it.final_state is FinalState.KEPT}
        keepers -= {it.group for it in reports if it.final_state is not FinalState.KEPT}
        if not keepers and not any(it.final_state is FinalState.SAVED for it in reports):
            return self._fail(JobFailure(_CANNOT_RERUN.format(why=why), CODE_FAILED))
        if needs_group_zero and not any(report.group == GROUP_ZERO for report in reports):
            return [] if self._verdict is Verdict.WAIT else self._tell_all(Verdict.WAIT, why)
        if failure := self._clock.judge_rerun(raised, now):
            return self._fail(failure)
        out = self._end.end_job(now) if self._state.quorums.current is not None else []
        # The workers that start now do not come too late.
        self._book.job_ended((), now)
        verdict = Verdict.RERUN_FROM_KEPT if keepers else Verdict.RERUN_FROM_SAVED
        return out + self._tell_all(verdict, why)

    def _judge_never_joined(self, now: float) -> list[Effect]:
        """Tell the groups that have exited before they had joined whether that is a failure."""
        if not self._never_joined:
            return []
        is_job_running = self._state.has_holder()
        out: list[Effect] = []
        for link, since in list(self._never_joined.items()):
            is_replacement = self._reports[link].is_restart or self._book.has_run_trained
            if is_replacement and (is_job_running or now >= since + OTHERS_EXIT_WITHIN_S):
                verdict = Verdict.UNFINISHED
            elif not is_replacement or not self._busy:
                verdict = Verdict.GO_AHEAD
            else:
                continue
            del self._never_joined[link]
            out += _order(verdict, [link])
        return out

    def _tell_all(self, verdict: Verdict, why: str = "") -> list[Effect]:
        self._verdict = verdict
        if not self._is_open:
            self._forget(verdict)
        return _order(verdict, self._reports, why)

    def _fail(self, failure: JobFailure) -> list[Effect]:
        self._forget(None)
        self._clock.begin_anew()
        return self._incidents.end_job(failure.why, failure.exit_code, failure.culprit)

    def _forget(self, verdict: Verdict | None) -> None:
        self._verdict = verdict
        self._after_training.clear()
        self._never_joined.clear()
        self._unwatched_finishers.clear()


def _order(verdict: Verdict, links: Iterable[int], why: str = "") -> list[Effect]:
    receivers = tuple(links)
    return [SendToNodes(EndOrder(verdict, why), receivers)] if receivers else []

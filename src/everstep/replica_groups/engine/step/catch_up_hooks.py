"""The extra work in each step while a joiner copies the state and the others keep training.

Such a joiner is a *learner* (core/member/learners.py), and sends its *stage* with each vote. While
FETCHING, it copies pieces of the state in the background. When CHECKING, it compares its state at
the next vote. It is FULL once that state is equal, and is a full member if the step commits. A
learner that cannot get there *drops out*: it leaves the quorum, and usually tries again later.

The Stepper calls this at the beginning of a step, before its vote, and at its end. At these points
a full member offers its state for reading (serving.py), and a learner copies or checks the
state of one full member, its donor (catching_up.py). docs/internals/protocol.md has the rules, P1
to P7.
"""

from typing import NoReturn

import torch

from everstep.core.member.attempts import Beginning, Outcome
from everstep.core.member.learners import CatchUpStage, DropOutReason
from everstep.core.member.replica_events import DropOut, ReadyToJoin
from everstep.core.types import Quorum
from everstep.errors import StepInterrupted
from everstep.monitor.script_line import script_line
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.divergence.first_difference import TEXT_BYTES
from everstep.replica_groups.engine.joining.catching_up import CatchUp
from everstep.replica_groups.engine.joining.recovering import Recovery
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.step.full_members import FullMembers
from everstep.replica_groups.engine.step.no_learners import NoLearners
from everstep.replica_groups.engine.step.vote import END_OF_STEP
from everstep.settings.config import JoinMode

_ELSEWHERE = (
    "after step {step}, its script is out of sync with the other groups: {line} begins {own}, "
    "while they begin {theirs}. Call backward() and manager.allreduce in all groups at the same "
    "step: use manager.current_step() to decide when, not the script's own counter. Begin each "
    "iteration with manager.start_step()"
)


class CatchUpHooks(NoLearners):
    """The Stepper's hooks in a job that may have learners. They run on the training thread."""

    def __init__(
        self, runtime: MemberRuntime, recovery: Recovery, catch_up: CatchUp, mode: JoinMode
    ) -> None:
        super().__init__(runtime, recovery)
        self._server = recovery.server
        self._catch_up = catch_up
        # Whether this process catches up when it joins, and lets others do so. To learn whether
        # this group is catching up right now, use `is_learner`.
        self.mode = mode
        # The current step if its quorum has learners, and else None. `_begun.learners` maps
        # the ranks of all learners to their stages. `_begun.is_learner` says whether this
        # group is one of them.
        self._begun: Beginning | None = None
        # `before_vote` may be called several times in a step, but `_end_copying` must run once.
        self._has_ended_copying = False
        # This group has been a learner in a step in which the members issued different collectives.
        # It is reset when the group becomes a full member. differing_scripts.py reads it.
        self.has_differed = False

    @property
    def is_inexact(self) -> bool:
        """Whether this group is catching up, and its weights may still differ from the job's."""
        return self._catch_up.is_inexact

    def close(self) -> None:
        self._catch_up.stop_background_fetch()

    def prepare_to_join(self) -> bool:
        """Fetch a running job's weights if needed, and return whether to allow catching up."""
        super().prepare_to_join()
        # Without `join=`, the mode is UNCHOSEN until the script calls `manager.steps()`. But an
        # earlier call that needs the job, such as `current_step()`, already joins. The lighthouse
        # names a donor only if the members allow catching up, and this process then does the same.
        has_donor = self._recovery.first_weights.before_joining()
        if has_donor:
            self.mode = JoinMode.RUN_ALONG
        return self.mode is JoinMode.RUN_ALONG

    def allow_after_joining(self) -> None:
        """Allow catching up from now on, if this process has joined without a chosen mode.

        Ranks and groups may get here at different times. They still agree on every join: on
        entering a quorum, each group tells the others whether all its ranks allow catching up (P1).
        """
        if self.mode is JoinMode.UNCHOSEN:
            self.mode = JoinMode.RUN_ALONG
            address = self._runtime.recovery_address
            self._runtime.feed(ReadyToJoin(allows_catch_up=True, recovery=address))

    @property
    def is_learner(self) -> bool:
        """Whether this group is catching up in the step at hand."""
        return self._begun is not None and self._begun.is_learner

    def has_learners(self, quorum: Quorum) -> bool:
        """Return whether the step was begun with learners, and in this quorum.

        The quorum that follows a failure in the middle of a step has none.
        """
        return self._begun is not None and self._begun.quorum_id == quorum.id

    def without_learners(self, quorum: Quorum) -> tuple[ProcessGroupWithVotes, Quorum]:
        """Return views of the process group and the quorum that hide the learners."""
        if self._begun is None or not self.has_learners(quorum):
            return self._runtime.process_group, quorum
        learners = self._begun.learners
        return FullMembers(self._runtime.process_group, learners), quorum.without(learners)

    def step_begun(self, begun: Beginning) -> None:
        self._begun = begun if begun.learners else None
        self._has_ended_copying = False
        if begun.is_learner:
            self._catch_up.step_begun(begun, self._donor_address(begun))
        else:
            self._server.step_begun(begun)

    def before_vote(self, quorum: Quorum) -> CatchUpStage:
        """Have the learners check their states, and return this rank's stage.

        Raises StepInterrupted if a collective fails.
        """
        begun = self._begun
        if begun is None or not self.has_learners(quorum):
            return CatchUpStage.FULL
        if not self._has_ended_copying:
            self._has_ended_copying = True
            self._end_copying(begun)
        return self._catch_up.stage if begun.is_learner else CatchUpStage.FULL

    def _end_copying(self, begun: Beginning) -> None:
        """Stop this step's copying. Learners that are CHECKING then check their state."""
        if begun.is_learner:
            self._catch_up.stop_background_fetch()
        else:
            self._server.at_vote(begun)
        if CatchUpStage.CHECKING not in begun.learners.values():
            return
        is_checking = begun.learners.get(begun.rank) is CatchUpStage.CHECKING
        check = self._catch_up.prepare_check() if is_checking else None
        # A check waits until the donor reaches its vote and offers its state. If the donor's script
        # issued another reduction instead, each would wait for the other. So all members first
        # issue this empty collective, which raises at once if a member issues something else.
        self._runtime.process_group.least(END_OF_STEP, ())
        if check is not None:
            self._catch_up.fetch_differences(check, begun, self._donor_address(begun))
        # The fetch may take longer than `collective_timeout_s`, so the members must not wait for
        # it in the vote. The script's `state_dict()` and `load_state_dict()` may hang, and so run
        # before and after this wait.
        self._recovery.transfers.wait_in_barrier()
        if check is not None:
            self._catch_up.conclude(check, begun)

    def step_ended(self, outcome: Outcome) -> None:
        """End the step's serving or catching up. Call this before the optimizer steps."""
        self._server.step_ended(is_state_requested=outcome.is_asked)
        if self.is_learner:
            is_full_member = outcome.committed and self._runtime.view().holds_state
            self._catch_up.step_ended(outcome, is_full_member=is_full_member)
            if is_full_member:
                self._recovery.held.note_whole()
                self.has_differed = False
        self._begun = None

    def drop_out(self, detail: str, reason: DropOutReason = DropOutReason.ELSEWHERE) -> None:
        """Take this learner out of the quorum, usually because its script differs."""
        assert self._begun is not None
        assert self._begun.quorum_id is not None
        self._runtime.feed(DropOut(self._begun.quorum_id, reason, detail))

    def blame(self, operation: str) -> NoReturn:
        """Make a learner drop out if its next operation differs from its donor's.

        All members call this after they have issued different collectives. `operation` names the
        one that this member has issued.

        This always raises StepInterrupted, and a failure round follows. If it is full members that
        differ, they find that out again in the next quorum, which has no learners.
        """
        begun = self._begun
        assert begun is not None
        group = self._runtime.process_group
        text = bytearray(operation.encode()[:TEXT_BYTES].ljust(TEXT_BYTES))
        rows = group.allgather(torch.frombuffer(text, dtype=torch.uint8)).tolist()
        operations = [bytes(row).decode(errors="ignore").strip() for row in rows]
        if begun.is_learner:
            self.has_differed = True
            donors_operation = operations[begun.donors[begun.rank]]
            if donors_operation != operations[begun.rank]:
                detail = _ELSEWHERE.format(
                    step=begun.attempt_id.step,
                    line=script_line() or "its call",
                    own=operation,
                    theirs=donors_operation,
                )
                self.drop_out(detail)
                raise StepInterrupted("this group drops out")
        # Wait in a barrier, so that a learner that drops out opens the failure round
        # first. A round that another member opened would name the wrong cause, and would not count
        # the drop-out. The round aborts the barrier. `is_patient=False` gives the barrier a
        # timeout.
        group.wait_at_barrier(is_patient=False)
        raise StepInterrupted("the scripts of the replica groups differ")

    def _donor_address(self, begun: Beginning) -> str:
        return self._recovery.transfers.address_of(begun.donors[begun.rank])

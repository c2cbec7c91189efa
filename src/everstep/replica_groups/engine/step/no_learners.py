"""The Stepper's default hooks, for a job whose groups pause while a joiner copies the state.

A *learner* is a joiner that catches up while the others keep training. It enters a quorum only if
all members allow that (rule P1 of docs/internals/protocol.md), so most hooks here do nothing. A
process that allows it uses the subclass in catch_up_hooks.py.
"""

from typing import NoReturn

from everstep.core.member.attempts import Beginning, Outcome
from everstep.core.member.learners import CatchUpStage, DropOutReason
from everstep.core.types import Quorum
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.joining.recovering import Recovery
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.settings.config import JoinMode


class NoLearners:
    """The hooks that the training thread calls as it joins, and around each step.

    Even without learners, they tell the server that sends this rank's state to other groups when a
    step begins and ends.
    """

    def __init__(self, runtime: MemberRuntime, recovery: Recovery) -> None:
        self._runtime = runtime
        self._recovery = recovery
        self.mode = JoinMode.WAIT
        self.has_differed = False

    @property
    def is_learner(self) -> bool:
        return False

    @property
    def is_inexact(self) -> bool:
        """Whether this group is catching up, and its weights may still differ from the job's."""
        return False

    def prepare_to_join(self) -> bool:
        """Return whether this process allows catching up."""
        # A script may make a forward pass before its first step, and a hook may fetch the job's
        # weights for such a pass. From here on the hook is not needed.
        self._recovery.first_weights.stop_watching()
        return False

    def allow_after_joining(self) -> None: ...

    def has_learners(self, quorum: Quorum) -> bool:  # noqa: ARG002
        return False

    def without_learners(self, quorum: Quorum) -> tuple[ProcessGroupWithVotes, Quorum]:
        return self._runtime.process_group, quorum

    def step_begun(self, begun: Beginning) -> None:
        self._recovery.server.step_begun(begun)

    def before_vote(self, quorum: Quorum) -> CatchUpStage:  # noqa: ARG002
        """Return how much of the state this rank has fetched."""
        return CatchUpStage.FULL

    def step_ended(self, outcome: Outcome) -> None:
        self._recovery.server.step_ended(is_state_requested=outcome.is_asked)

    def drop_out(self, detail: str, reason: DropOutReason = DropOutReason.ELSEWHERE) -> None:
        """Take this learner out of the quorum."""
        raise NotImplementedError

    def blame(self, operation: str) -> NoReturn:
        """After mismatched collectives, make a learner drop out if it differs from its donor."""
        raise NotImplementedError

    def close(self) -> None: ...

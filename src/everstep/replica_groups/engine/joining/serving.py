"""Lets joiners read this member's live state while this member keeps training.

An *offer* makes the state readable under a key, and a *learner* is a member that is catching up.
There are three kinds of offer. To open one, the donor neither copies its state nor waits for the
reader.

    pre-join offer   for groups that have not joined yet; open as long as one of them reads
    offer of a pass  for learners that fetch the state; open from a step's start to its vote
    offer of a vote  for learners that verify their copy; open during the wait for the vote

Only the offer of a vote is sure to show one consistent state. During the other two the script runs,
and may change the tensors. The readers' side is in first_weights.py for the pre-join offer, and in
catching_up.py for the other two.
"""

import enum
from collections.abc import Mapping

import torch

from everstep.core.member.attempts import AttemptId, Beginning
from everstep.core.member.learners import CatchUpStage
from everstep.core.types import QuorumId
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.state.registry import Registry
from everstep.replica_groups.recovery.http_transport import HttpTransport
from everstep.replica_groups.recovery.pieces import NO_PARAMETER, LiveSnapshot, Role, Roles
from everstep.state.inspection.parameter_bytes import local_values
from everstep.state.snapshot import Snapshot


class Moment(enum.Enum):
    """The part of a step for which a state is served."""

    PASS = "pass"
    VOTE = "vote"


def offer_key(quorum_id: QuorumId, attempt: AttemptId, moment: Moment) -> str:
    return f"{quorum_id}/{attempt.step}/{attempt.attempt}/{moment.value}"


def pre_join_key(runtime: MemberRuntime) -> str:
    # Donors and readers of all releases must spell this key alike.
    return f"{runtime.job_id}/standing"


def roles_of(registry: Registry) -> Roles:
    """Return the Role of each weight and of each tensor of an optimizer's state, by its address.

    Tensors are sent in the order of the numbers in their Roles. A weight and its optimizer state
    get the same number, so that they are sent together.
    """
    roles: dict[int, Role] = {}

    def add_role(tensor: object, role: Role) -> None:
        # An optimizer's state may hold other values than tensors. A tensor keeps its first Role.
        values = local_values(tensor) if isinstance(tensor, torch.Tensor) else None
        if values is not None:
            roles.setdefault(values.data_ptr(), role)

    for optimizer in registry.optimizers.values():
        for parameter in (it for group in optimizer.param_groups for it in group["params"]):
            if not parameter.requires_grad and not optimizer.state.get(parameter):
                # Scripts often give the optimizer their frozen weights, too.
                add_role(parameter, Role(is_weight=True))
                continue
            # The numbers only set the order in which tensors are sent, so gaps do no harm.
            number = len(roles)
            add_role(parameter, Role(number, is_weight=True))
            for state_tensor in optimizer.state.get(parameter, {}).values():
                add_role(state_tensor, Role(number))
    # Weights that are in no optimizer get a Role without a number, and are sent last.
    for module in registry.modules.values():
        for parameter in module.parameters():
            add_role(parameter, Role(is_weight=True))
    return roles


def trained_tensors(registry: Registry) -> set[int]:
    """Return the addresses of the weights that are trained, and of their optimizers' state."""
    return {at for at, role in roles_of(registry).items() if role.parameter != NO_PARAMETER}


class StateServer:
    """Makes and ends one rank's offers. Only the training thread calls it, and it never raises.

    To open an offer it calls the script's `state_dict()` functions, which may be collectives. So
    all ranks of a group open their offers at the same points.
    """

    def __init__(self, runtime: MemberRuntime, state: LiveState) -> None:
        self._runtime = runtime
        self._state = state
        self._pre_join_key = pre_join_key(runtime)
        # Whether any rank of this group had `is_state_requested` at the last vote. The ranks learn
        # this with the vote's outcome, so all of them open the pre-join offer in the same step.
        self._was_requested = False
        self._is_pre_join_offer_open = False
        # The key of the open offer of a pass or of a vote, or "" if there is none.
        self._offer_key = ""

    @property
    def _transport(self) -> HttpTransport | None:
        return self._runtime.live_transport

    @property
    def is_state_requested(self) -> bool:
        """Whether a group that has not joined yet is connected to this rank."""
        return self._transport is not None and self._transport.is_asked_for(self._pre_join_key)

    def snapshot(self) -> Snapshot:
        """Return a snapshot that learners can read in chunks.

        If the state cannot be served, the snapshot holds only the reason.
        """
        return self._state.serve(self._chunked_snapshot)

    def _chunked_snapshot(self, state: Mapping[str, object]) -> Snapshot:
        return LiveSnapshot.of(state, roles_of(self._state.registry))

    def _sampled_snapshot(self, state: Mapping[str, object]) -> Snapshot:
        snapshot = self._chunked_snapshot(state)
        if self._runtime.group_size > 1:
            # This takes the samples now, and so in the same step on all ranks. They show the
            # joiner's ranks which chunks are copies (recovery/slices.py).
            _ = snapshot.manifest_bytes
        return snapshot

    def step_begun(self, begun: Beginning) -> None:
        """Open the pre-join offer if it was requested, and the offer of the pass for learners."""
        if self._was_requested and not self._is_pre_join_offer_open and self._transport is not None:
            self._is_pre_join_offer_open = True
            self._transport.offer_live(
                self._pre_join_key, self._state.serve(self._sampled_snapshot)
            )
        if begun.learners:
            self._serve_to(CatchUpStage.FETCHING, begun, Moment.PASS)

    def at_vote(self, begun: Beginning) -> None:
        """End the offer of the pass, and serve the state to learners that verify their copy."""
        self._end_offer()
        self._serve_to(CatchUpStage.CHECKING, begun, Moment.VOTE)

    def step_ended(self, *, is_state_requested: bool) -> None:
        """End the step's offer. Call this before the optimizer steps."""
        self._end_offer()
        self._was_requested = is_state_requested
        if self._is_pre_join_offer_open and not is_state_requested and self._transport is not None:
            self._is_pre_join_offer_open = False
            self._transport.withdraw(self._pre_join_key)

    def _serve_to(self, stage: CatchUpStage, begun: Beginning, moment: Moment) -> None:
        """Serve the state if this member is the donor of a learner with this `stage`."""
        # `begun` identifies each group by its position in the quorum.
        own_position = begun.rank
        readers = [position for position, its_stage in begun.learners.items() if its_stage is stage]
        if self._transport is None or not any(begun.donors[it] == own_position for it in readers):
            return
        assert begun.quorum_id is not None
        self._offer_key = offer_key(begun.quorum_id, begun.attempt_id, moment)
        self._transport.offer_live(self._offer_key, self.snapshot())

    def _end_offer(self) -> None:
        if self._offer_key and self._transport is not None:
            self._transport.withdraw(self._offer_key)
        self._offer_key = ""

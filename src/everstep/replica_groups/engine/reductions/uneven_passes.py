"""Lets the groups make different numbers of backward passes in one step.

Without `no_sync()` each pass is reduced, and some loops make more passes in some steps: at the end
of an epoch, or for a penalty in every third step. A restarted group counts its batches from zero
again. So its extra passes fall into different steps than those of the other groups, and no other
group would take part in their reductions.

Therefore, once any step has had several passes of one module, each member announces every pass, and
also announces that it has made its last. Loops with one pass per step never pay for announcements.

1. If a member has reached `step()` while another announces a pass, the waiting member *fills in*:
   it takes part in that pass's reductions with a weight of 0.
2. A member that fills in has already clipped or unscaled its gradients, while the other member does
   so after the extra pass. Their gradients would differ. So in one last reduction, all members take
   the gradients of the members that made the most passes.
"""

import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

import torch

from everstep.core.types import MemberId, Quorum
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.header import Contribution
from everstep.replica_groups.engine.reductions.reduction_log import TensorReduction

# An announcement is a tensor of integers that is reduced with MAX. These constants index into it.
# The number of the module whose pass comes next, counted from 1, or 0 after the last pass.
_MODULE = 0
# How many passes the member's own script has made in this step.
_OWN_PASSES = 1
# From this index on, there is one flag for each module: whether the member has filled in for it.
_FILLED_IN_FLAGS = 2


class Passes(Protocol):
    """The backward passes of one wrapped module. reducer.py has the only implementation."""

    # How many of its passes were reduced in the current step.
    passes: int

    def parameters(self) -> Sequence[torch.Tensor]: ...

    def end_open_pass(self) -> None:
        """Reduce the rest of a pass that an exception has cut short, if there is one."""

    def average_now(self) -> None:
        """Average the gradients as they are now, and wait for the result."""


class Announce(Protocol):
    def __call__(self, numbers: torch.Tensor, *, waits: bool) -> None:
        """Reduce an Announcement of these numbers. With `waits`, block until that is done."""


class Announcement(TensorReduction):
    """Tells the others that this member makes another backward pass, or that it has made its last.

    It is reduced over all members, including joiners that still copy the state (catch_up_hooks.py),
    since their passes must count too.
    """

    def __init__(
        self, numbers: torch.Tensor, quorum_group: Callable[[], ReconfigurableProcessGroup]
    ) -> None:
        super().__init__(numbers, ReduceOp.MAX, is_average=False)
        self._quorum_group = quorum_group

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:  # noqa: ARG002
        # Use the process group of all members, whichever one the caller has passed.
        return super().issue(self._quorum_group(), quorum)


@dataclasses.dataclass
class _Step:
    """What has happened since the last vote."""

    own_passes: int = 0
    # The script has reached `step()`, so any further pass is not one that the script has made.
    is_closed: bool = False
    # This member's gradients from before it filled in, by the index of the module.
    own_gradients: dict[int, list[torch.Tensor | None]] = dataclasses.field(default_factory=dict)
    # How much this member's gradients count in the average of a pass that `close` makes: 0 or 1.
    # It is None during the script's own passes, which count with the weight of their batches.
    weight: int | None = None


class UnevenPasses:
    """Announces this member's passes, and fills in for the extra passes of others.

    Each engine has one. Only the training thread and autograd's thread use it, one at a time.
    """

    def __init__(
        self,
        modules: Callable[[], Sequence[Passes]],
        announce: Announce,
    ) -> None:
        self._modules = modules
        self._announce = announce
        # Whether passes are announced. All members agree on this, since it changes only when a step
        # commits, and joiners fetch it with the state.
        self.are_announced = False
        # A fingerprint of the members that made the history's first step (see `may_be_uneven`). It
        # is empty until that method sets it. Joiners fetch it with the state.
        self.first_members: list[int] = []
        self._step = _Step()

    def may_be_uneven(self, members: Collection[MemberId]) -> bool:
        """Return whether the groups may make different numbers of passes from now on.

        A wrapped module may broadcast its buffers before each forward pass, which works only while
        all groups make equally many passes. So the Engine turns the broadcast off when this method
        returns True. It asks after every commit, but only in a group of several ranks.

        The answer is True if both of these hold:

        - Some step has had several passes of one module, which has set `are_announced`.
        - A group has come or gone since the history's first step, so the groups may no longer
          count their batches alike.

        `members` are those that made the committed step. All of them get the same answer.
        """
        # The fingerprint of the members is their count and their highest incarnation. A group that
        # leaves lowers the count. A group that starts later brings a higher incarnation.
        fingerprint = [
            len(members),
            max((member.incarnation for member in members), default=0),
        ]
        # Keep the fingerprint of the history's first step, and compare later ones with it.
        self.first_members = self.first_members or fingerprint
        return self.are_announced and fingerprint != self.first_members

    def pass_begins(self, module: Passes) -> None:
        """Announce the pass before its first bucket is reduced."""
        if self.are_announced and not self._step.is_closed:
            self._step.own_passes += 1
            # The 0 is a placeholder. A member announces its real count of passes only in `close`.
            numbers = self._announcement(own_passes=0)
            numbers[_MODULE] = self._modules().index(module) + 1
            self._announce(numbers, waits=False)

    def close(self, *, holds_state: bool) -> None:
        """Take part in the passes that other members still make. Call this before the vote.

        This member announces that it has made its last pass, with a 0 at the index `_MODULE`. A
        member that makes one more pass announces the module's number there. So if the maximum is a
        module's number, this member fills in for that pass, and then announces again. If the
        maximum is 0, all members have made their last pass.
        """
        step = self._step
        if not self.are_announced or step.is_closed:
            return
        modules = self._modules()
        for module in modules:
            module.end_open_pass()
        step.is_closed = True
        # In the end, all take the gradients of the members with the most passes. A joiner that
        # still copies the job's state (`holds_state` is False) has useless gradients. It reports
        # -1 passes, so that it never has the most.
        own_passes = step.own_passes if holds_state else -1
        while True:
            numbers = self._announcement(own_passes)
            # This overwrites `numbers` with the maxima over all members.
            self._announce(numbers, waits=True)
            if not numbers[_MODULE]:
                break
            self._fill_in(int(numbers[_MODULE]) - 1)
        has_most_passes = own_passes == int(numbers[_OWN_PASSES])
        # After the MAX, a module's flag is set if any member has filled in for that module.
        for index, is_uneven in enumerate(numbers[_FILLED_IN_FLAGS:].tolist()):
            if is_uneven:
                self._take_over_gradients(index, is_source=has_most_passes)

    def _announcement(self, own_passes: int) -> torch.Tensor:
        has_filled_in = [index in self._step.own_gradients for index in range(len(self._modules()))]
        return torch.tensor([0, own_passes, *has_filled_in], dtype=torch.int64, device="cpu")

    def _fill_in(self, index: int) -> None:
        """Take part in another member's pass of this module, and contribute nothing to it.

        This member's own gradients are set aside until `_take_over_gradients` puts them back.
        """
        module = self._modules()[index]
        gradients = [parameter.grad for parameter in module.parameters()]
        self._step.own_gradients.setdefault(index, gradients)
        for parameter in module.parameters():
            parameter.grad = None
        self._make_pass(module, weight=0)

    def _take_over_gradients(self, index: int, *, is_source: bool) -> None:
        """Replace this module's gradients, on every member, by those of the *sources*.

        The sources are the members that have made the most passes.
        """
        module = self._modules()[index]
        if index in self._step.own_gradients:
            own = self._step.own_gradients[index]
            for parameter, gradient in zip(module.parameters(), own, strict=True):
                parameter.grad = gradient
        # This is one more average, in which the sources have the weight 1 and all others 0.
        self._make_pass(module, weight=int(is_source))

    def _make_pass(self, module: Passes, weight: int) -> None:
        self._step.weight = weight
        module.average_now()
        self._step.weight = None

    def with_current_weight(self, contribution: Contribution) -> Contribution:
        """Return `contribution` with the weight of the current pass.

        A Contribution tells the others which samples this member has put into the step (header.py).
        """
        if self._step.weight is None:
            return contribution
        return dataclasses.replace(contribution, weight=self._step.weight)

    def step_decided(self, *, is_committed: bool) -> None:
        """End the step. Call this before the modules reset their counts of `passes`."""
        if is_committed and not self.are_announced:
            self.are_announced = any(module.passes > 1 for module in self._modules())
        if self.are_announced:
            self._step = _Step()

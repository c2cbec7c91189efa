"""Decides when a module's buffers, such as BatchNorm's statistics, are copied between groups.

As under torch's DDP, each group has buffers of its own from one forward pass to the next, and a
committed `step()` normally leaves them alone. An abort rolls them back. The first group's buffers
reach the others in two ways:

    sent     A forward pass that trains begins with a broadcast of the current buffers, which are
             written into the module at once.
    kept     Before the groups vote on whether a step commits, the first group's buffers are
             broadcast once more. The others store these values, and write them into the module
             later, before a forward pass that cannot broadcast.

On GPUs, a step's first broadcast is *spared* if the kept values are all that it would bring
(known_buffers.py). The values to keep then travel with the gradients, so that the host waits only
once in the step.

The *wrapper* is es.DistributedDataParallel, and the *inner module* is the module that it wraps.
The wrapper makes the broadcast before a pass. The broadcast waits for all ranks of all groups. The
following kinds of forward pass cannot broadcast, and use the kept values instead:

- A validation through the wrapper. One group may run it alone.
- A *rollout*: a pass in training mode without gradients, as in reinforcement learning.
- Every pass, once the groups are known or expected to make different numbers of passes.
- A pass in a group whose ranks hold different parts of the model. They may be pipeline stages,
  which run one after another.
- A direct call of the inner module, in a script that has never called the wrapper. (Once the script
  has called the wrapper, a direct call shares nothing, as under torch's DDP.)

The kept values never overwrite a buffer that the script has written to since the vote.

Between two steps, buffers differ from group to group, also in a derived model such as an EMA.
Buffers must therefore never be compared between groups, and a joiner may take them from any member.
"""

import dataclasses

import torch

from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.reductions.module_buffers import (
    Broadcast,
    ModuleBuffers,
    Place,
    buffers_of,
)
from everstep.replica_groups.gradients.frozen_buffers import FrozenBuffers, version_of
from everstep.replica_groups.gradients.known_buffers import KnownBuffers
from everstep.torch_private.modules import is_persistent

# A buffer up to this size counts as small (see `before_vote`).
SMALL_BYTES = 64 << 10


@dataclasses.dataclass
class _Kept:
    """Snapshots of the first group's buffers and of this rank's own, both taken at one vote."""

    buffers: ModuleBuffers
    # This rank's values at the vote. `apply` skips each buffer whose value has changed since.
    own: torch.Tensor
    # For each buffer at the vote: the id of its tensor, and torch's count of writes to that tensor.
    # With these, `apply` also skips a buffer that the script has overwritten with the same value.
    versions: list[tuple[int, int]]
    # This is None until the broadcast has arrived.
    first_groups_snapshot: torch.Tensor | None = None
    is_applied: bool = False

    def receive(self, first_groups_snapshot: torch.Tensor) -> None:
        self.first_groups_snapshot = first_groups_snapshot

    def apply(self) -> None:
        """Write the first group's values to the buffers that are unchanged."""
        if self.is_applied or self.first_groups_snapshot is None:
            return
        self.is_applied = True
        versions = zip(self.buffers.places, self.versions, _versions_of(self.buffers), strict=True)
        written = {place.name for place, then, now in versions if then != now}
        self.buffers.write(
            self.first_groups_snapshot, skipped=written, unless_changed_since=self.own
        )

    @property
    def is_current(self) -> bool:
        """Whether the values have arrived, and the script has not written to a buffer since."""
        has_arrived = self.first_groups_snapshot is not None
        return has_arrived and self.versions == _versions_of(self.buffers)

    def allow_apply_again(self) -> None:
        """Allow `apply` once more, after the buffers were rolled back for an aborted step."""
        self.is_applied = False
        self.versions = _versions_of(self.buffers)


@dataclasses.dataclass
class _Step:
    """What has happened to the buffers since the last vote."""

    # This rank's values before the first pass that trained. They are restored if the step aborts.
    rollback: torch.Tensor | None = None
    # Whether that snapshot omits the frozen buffers.
    spares_frozen: bool = False
    # Whether the next pass broadcasts. As in torch's DDP, it is False after a pass in `no_sync()`.
    sends_next: bool = True
    # A forward pass of this step has broadcast the buffers.
    has_sent: bool = False
    # `_send_to_keep` sets this. If the step commits, it becomes `SharedBuffers._kept`.
    to_keep: _Kept | None = None


class SharedBuffers:
    """The buffers of one wrapped module. Its Reducer calls this at each pass and vote."""

    def __init__(self, engine: EngineApi, module: torch.nn.Module) -> None:
        self._engine = engine
        self._module = module
        self.all = ModuleBuffers(buffers_of(module))
        # The buffers that a validation usually needs: the small ones in the `state_dict()`.
        self._small = ModuleBuffers(filter(_is_small_and_persistent, self.all.places))
        self._frozen = FrozenBuffers(self.all)
        self._known = KnownBuffers(engine, self.all, self._small)
        # Whether the buffers are broadcast in each step. This comes from DDP's options. Even if it
        # is False, the buffers are restored after an abort.
        self.are_shared = True
        # Whether they are broadcast before the first step. This comes from DDP's options too.
        self.are_shared_at_start = True

        self._step = _Step()
        # Whether this step's latest pass that would have broadcast the buffers had no need to.
        self.is_spared = False
        # The kept values, from the most recent step that has committed or that the script skipped.
        self._kept: _Kept | None = None
        # How the script calls the module, as far as this process has seen.
        self._is_wrapper_called = False
        self._is_inner_called = False
        # Whether the previous pass was a rollout.
        self._follows_rollout = False

    def state_replaced(self) -> None:
        """Drop the saved snapshots, since the module has loaded the state of another group."""
        self._step.rollback = None
        self._step.spares_frozen = False
        self._frozen.state_replaced()
        self._known.forget()
        self._kept = None
        self._follows_rollout = False

    def before_this_step(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each buffer that this step may have changed, with its value before the step."""
        rollback = self._step.rollback
        if rollback is None:
            return []
        if self._step.spares_frozen:
            return [*self._frozen.others.values_in(rollback), *self._frozen.before_this_step()]
        return self.all.values_in(rollback)

    # ---- forward passes

    def before_wrapped_pass(self, copies: Copies | None, *, is_syncing: bool) -> None:
        """Share the buffers before a call of the wrapper.

        `copies` is None unless the ranks of this group hold copies of the module. `is_syncing` is
        False within `no_sync()`.
        """
        self._is_wrapper_called = True
        if not self._is_training_pass or not self._can_send(copies):
            self._prepare_without_broadcast()
            return
        step = self._step
        just_saved = self._save_for_rollback()
        if step.sends_next:
            self.is_spared = self._spares_broadcast(copies)
            if self.is_spared:
                step.has_sent = True
            else:
                self._send(self.all.snapshot() if just_saved is None else just_saved, copies)
        step.sends_next = is_syncing
        self._follows_rollout = False

    def before_inner_pass(self) -> None:
        """Prepare for a direct call of the module, which bypasses the wrapper.

        A hook on the inner module calls this method, so it also runs within each call of the
        wrapper. That is harmless: `_save_for_rollback` takes only one snapshot in a step.
        """
        self._is_inner_called = True
        if self._is_wrapper_called:
            # As under torch's DDP, a direct call shares nothing. But it may change the buffers.
            self._save_for_rollback()
        else:
            # Without calls of the wrapper, the kept values are the only way to share the buffers.
            self._prepare_without_broadcast()

    @property
    def _is_training_pass(self) -> bool:
        if self._engine.has_ended:
            return False
        return self._module.training and torch.is_grad_enabled()

    @property
    def _is_rollout(self) -> bool:
        """Whether this pass is in training mode without gradients.

        A rollout changes the buffers. Under torch's DDP the next training pass sees those changes,
        since DDP skips the broadcast after a pass without gradients. This class also tries to
        preserve a rollout's changes, in `_write_broadcast` and `_prepare_without_broadcast`.
        """
        return self._module.training and not torch.is_grad_enabled()

    def _can_send(self, copies: Copies | None) -> bool:
        if not self.are_shared:
            return False
        holds_part_of_model = copies is None and self._engine.settings().group.size > 1
        # The broadcast is an optional reduction. It works only while all groups make the same
        # number of forward passes. Once the numbers differ, or are likely to, `makes_optional` is
        # False.
        return not holds_part_of_model and self._engine.makes_optional

    def _save_for_rollback(self) -> torch.Tensor | None:
        """Save and return a snapshot at the step's first training pass. Else return None."""
        if self._step.rollback is not None or not self._is_training_pass:
            return None
        # Buffers that are shared need a snapshot of them all in any case.
        if not self.are_shared:
            self._step.spares_frozen = True
            self._frozen.step_begins()
        self._step.rollback = self._saved_in(self._step).snapshot()
        return self._step.rollback

    def _saved_in(self, step: _Step) -> ModuleBuffers:
        """Return the buffers that the snapshot `step.rollback` covers."""
        return self._frozen.others if step.spares_frozen else self.all

    def _spares_broadcast(self, copies: Copies | None) -> bool:
        """Apply the kept values, and return whether that has left a broadcast nothing to do."""
        engine = self._engine
        is_only_rank = copies is None and engine.is_alone
        if self._step.has_sent or not self.all.is_on_gpu or is_only_rank:
            return False
        kept = self._kept
        has_values = not len(self._small)
        if kept is not None and kept.is_current and not self._follows_rollout:
            kept.apply()
            has_values = True
        return self._known.agree(copies, has_sent_values=has_values) and engine.makes_optional

    def _send(self, own: torch.Tensor, copies: Copies | None) -> None:
        """Broadcast the buffers from rank 0 within this group, and then from the first group."""
        # Each of these two broadcasts appends its result here, if it takes place. If both take
        # place, only the second result is written to the module.
        received: list[torch.Tensor] = []
        this_groups_snapshot = own
        if copies is not None:
            this_groups_snapshot = _broadcast_from_rank_0(own, copies)
            received.append(this_groups_snapshot)
        if not self._engine.is_alone:
            what = "the buffers for a forward pass"
            self._engine.reduce_optional(
                Broadcast(
                    this_groups_snapshot,
                    self._engine.is_first_in,
                    received.append,
                    what,
                )
            )
        if not self._engine.makes_optional:
            # `reduce_optional` has just found that the groups make different numbers of forward
            # passes, and has dropped the broadcast.
            self._prepare_without_broadcast()
        elif received:
            self._step.has_sent = True
            self._write_broadcast(received[-1])
            self._known.note_broadcast()

    def _write_broadcast(self, snapshot: torch.Tensor) -> None:
        """Write a broadcast's values into the module.

        Exception: right after a rollout, skip the small buffers (`self._small`), so that the
        rollout's changes to them survive. The small buffers are still shared between the groups,
        because the rollout began by applying the kept values.

        The other buffers are always written, even over a rollout's changes. The kept values often
        include only the small buffers (see `before_vote`), so the others need this broadcast.
        """
        skipped_places = self._small.places if self._follows_rollout else ()
        self.all.write(snapshot, skipped={place.name for place in skipped_places})
        if self._kept is not None:
            # The kept values are older than those just written, so they must not be applied.
            self._kept.is_applied = True

    def _prepare_without_broadcast(self) -> None:
        """Prepare a pass that gets no broadcast: save for a rollback, and apply the kept values."""
        # Within `manager.evaluate`, the module holds the first group's buffers already.
        if self._engine.is_evaluating:
            return
        self._save_for_rollback()
        # Apply the kept values, except after a rollout, whose changes must stay in the buffers.
        if self._kept is not None and not self._follows_rollout:
            self._kept.apply()
        self._follows_rollout = self._is_rollout

    # ---- the ends of a backward pass and of a step

    def send_with_gradients(self, copies: Copies | None) -> None:
        """Send the values to keep at the end of a backward pass. Call this if `is_spared`."""
        self._send_to_keep(self._small, copies)

    def restore_nonfinite(self) -> None:
        """Undo this step in each submodule whose buffers it has made NaN or infinite.

        This is for a step whose update the script skips. torch's DDP keeps the buffers of such a
        step, so the other submodules keep theirs. Call it before `before_vote` sends the buffers.
        """
        if self._step.rollback is not None:
            self._saved_in(self._step).restore_nonfinite(self._step.rollback)
        # What has travelled with the gradients may have the NaN.
        self._step.to_keep = None
        self._known.forget()

    def before_vote(self, copies: Copies | None) -> None:
        """Start the broadcast of the first group's buffers, for the others to keep.

        A forward pass of this step may have broadcast all buffers already. In that case, only what
        a validation usually needs is sent again: the small buffers in the `state_dict()`. So a
        large buffer, such as an attention mask, travels only as often as under torch's DDP.
        """
        if not self.is_spared:
            self._send_to_keep(self._small if self._step.has_sent else self.all, copies)

    def _send_to_keep(self, buffers: ModuleBuffers, copies: Copies | None) -> None:
        if not len(buffers) or not self.are_shared:
            return
        is_alone = self._engine.is_alone
        if is_alone and copies is None:
            return
        own = buffers.snapshot()
        kept = _Kept(buffers, own, _versions_of(buffers))
        self._step.to_keep = kept
        this_groups_snapshot = own
        if copies is not None:
            # Ranks that have spared a broadcast have found their buffers equal.
            this_groups_snapshot = _broadcast_from_rank_0(own, copies, self.is_spared)
        if is_alone:
            kept.receive(this_groups_snapshot)
        else:
            what = "the buffers at the end of the step"
            self._engine.reduce(
                Broadcast(this_groups_snapshot, self._engine.is_first_in, kept.receive, what)
            )

    def step_decided(self, keeps_buffers: bool) -> None:
        """End the step, and roll the buffers back unless `keeps_buffers` is True.

        `keeps_buffers` is True if the step has committed, or if the script has skipped the update.
        """
        step = self._step
        self._step = _Step()
        self.is_spared = False
        if keeps_buffers:
            self._kept = step.to_keep
        elif step.rollback is not None:
            self._saved_in(step).write(step.rollback)
            self._known.forget()
            if self._kept is not None:
                self._kept.allow_apply_again()
        if step.spares_frozen:
            self._frozen.step_decided(keeps_buffers)
        is_never_called = not self._is_wrapper_called and not self._is_inner_called
        if is_never_called and self._kept is not None:
            # The script calls only submodules, whose forward passes this class does not see. So
            # the kept values must be applied now.
            self._kept.apply()


def _is_small_and_persistent(place: Place) -> bool:
    tensor = place.tensor()
    assert tensor is not None
    is_small = tensor.numel() * tensor.element_size() <= SMALL_BYTES
    return is_small and is_persistent(place.owner, place.attribute)


def _versions_of(buffers: ModuleBuffers) -> list[tuple[int, int]]:
    return list(map(version_of, buffers.places))


def _broadcast_from_rank_0(
    own: torch.Tensor, copies: Copies, are_sizes_equal: bool = False
) -> torch.Tensor:
    """Return the snapshot of rank 0 of this group."""
    snapshot = own.clone()
    if are_sizes_equal:
        copies.broadcast([snapshot])
    else:
        copies.share([snapshot])
    return snapshot

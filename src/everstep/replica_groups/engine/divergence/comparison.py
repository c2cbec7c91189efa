"""Compares the members' weights, a part in each step, and finds out why they differ.

Hashing all weights in every step would be slow. So the steps take the parts in turn, of which there
are by default up to 100 (weight_parts.py). Each member sends a digest of the step's part with its
vote.

If the digests differ, an investigation follows (findings.py). A harmless difference, such as one by
rounding, is *levelled*: all members copy the weights of one.

A checkpoint or a joiner cannot wait for 100 steps, so they ask for a *full comparison* of all
weights. Until then the checkpoint is *unproven*. To ask, the member sends a random number in place
of its digest. That needs no agreement beforehand, and members of every release react to it.

copies.py uses the same class to compare the ranks of one replica group.
"""

import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from everstep.core.types import MemberId
from everstep.core.witnesses import NEWCOMER_STEPS
from everstep.replica_groups.collectives.process_group import ReduceOp
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.divergence.findings import (
    Conclusion,
    Finding,
    Standing,
    longest_here,
    real_difference,
    rounding_difference,
    when_last_equal,
)
from everstep.replica_groups.engine.divergence.first_difference import (
    differing_columns,
    first_difference,
)
from everstep.replica_groups.engine.divergence.optimizer_settings import (
    settings_of,
    take_over_settings,
)
from everstep.replica_groups.engine.divergence.rounding import differs_by_rounding
from everstep.replica_groups.engine.divergence.watched import WatchedParameters
from everstep.replica_groups.engine.divergence.weight_digest import Digest
from everstep.replica_groups.engine.state.registry import Registry
from everstep.state.inspection.parameter_bytes import is_dense, local_values, values_in_memory

# A member sends this with its vote when it has no digest. It is larger than any digest.
NOTHING = 1 << 62
# By default, every weight is compared once in this many steps.
WITHIN_STEPS = 100
# `level` broadcasts the weights in pieces of this size.
PIECE_BYTES = 32 << 20
_WORD_BYTES = 8
_SETTINGS_MASK = (1 << 62) - 1
# This stands for None when members exchange step numbers.
_NO_STEP = -1


class ScriptDifference(NamedTuple):
    """How the scripts of members that have issued different collectives differ."""

    # The ranks whose script differs from the majority's.
    odd_ranks: list[int]
    description: str


class Comparison:
    """Compares a registry's parameters, a part in each step, and all of them in `within` steps.

    In each step every member sends `digest(step)` with its vote. If two differ, all call
    `investigate` together. If that finds ROUNDING, all call `level` next. The training thread uses
    this class, but an emergency save reads `differed_at` from its own thread.

    With `within=0` nothing is compared. `host` is the type of device whose memory is read directly.
    Tests pass another type, so that CPU tensors take the code path for GPUs.
    """

    def __init__(
        self,
        registry: Registry,
        within: int = WITHIN_STEPS,
        *,
        levels_without_majority: bool = False,
        host: str = "cpu",
    ) -> None:
        if within < 0:
            raise ValueError(f"within={within} steps; use 1 or more, or 0 for no comparison")
        self._within_steps = within
        self._host = host
        # This is the Manager's `on_difference="level"`: where a difference would end a group, all
        # members take over the weights of a veteran instead.
        self.levels_without_majority = levels_without_majority
        self._registry = registry
        self._parameters = WatchedParameters(registry, within, host)
        # The step at which this member began to compare.
        self._first_step: int | None = None
        # The digests that a device is computing, by step.
        self._pending_digests: dict[int, Digest] = {}
        # If the members round differently, this is the step at which they were last made equal.
        self._levelled_at: int | None = None
        # The latest step at which all of this member's weights were found right.
        self._equal_at = _NO_STEP
        # The latest step at which they were found to differ. An emergency save must not write them.
        self.differed_at = _NO_STEP
        # This member asks for a full comparison in each step, until `_equal_at` has come this far.
        self._asks_until = _NO_STEP
        # It also asks in these steps.
        self._last_steps: tuple[int, ...] = ()
        # The steps of this member's checkpoints that may be unproven, and what marks them as bad.
        self._saved_steps: list[int] = []
        self._mark_as_bad: Callable[[Sequence[int]], None] = lambda _: None
        # The groups that have lately differed as newcomers, each with the step. Joiners fetch this,
        # so a group learns of its own past even if it was restarted.
        self._differing_newcomers: dict[str, int] = {}

    def with_same_settings(self, registry: Registry) -> Comparison:
        """Return a comparison with the same settings, of the parameters in another registry."""
        return Comparison(
            registry,
            self._within_steps,
            levels_without_majority=self.levels_without_majority,
            host=self._host,
        )

    def known_parameters(self) -> list[Tensor]:
        """Return what `parameters` does, but cheaply enough for every step."""
        return [each.parameter for each in self._parameters.watched()]

    @property
    def expects_equal_weights(self) -> bool:
        """Whether weights that differ between members count as a fault.

        They do not if nothing is compared, if differences are levelled anyway, or if the members
        are known to round differently.
        """
        return (
            self._within_steps > 0
            and not self.levels_without_majority
            and self._levelled_at is None
        )

    def parameters(self) -> list[Tensor]:
        return [watched.parameter for watched in self._parameters.rebuild_layout().watched]

    # ---- full comparisons, for checkpoints, joiners and the training's end

    def ask_at_next_vote(self) -> None:
        """Ask for a full comparison from the next vote on, until the weights are found equal."""
        self._asks_until = max(self._asks_until, self._equal_at + 1)

    def ask_before_end(self, end: int) -> None:
        """Ask for a full comparison in the last two steps of a training of `end` steps.

        If the main group is outvoted in the first of them, the second makes another the main one.
        """
        self._last_steps = (end - 2, end - 1)

    def prove_checkpoint(
        self, step: int, mark_as_bad: Callable[[Sequence[int]], None]
    ) -> list[int]:
        """Have this member's checkpoint of `step` compared. Return the steps of all unproven ones.

        `mark_as_bad` is called with such steps if this member's weights turn out to differ.
        """
        if not self._within_steps or not self.known_parameters():
            return []
        self._mark_as_bad = mark_as_bad
        self._saved_steps = [*self._unproven(step), step]
        # The vote of `step` compares the weights that are saved. A fault in the optimizer's state
        # shows in the weights one step later.
        self._asks_until = step + 1
        return self._saved_steps

    def mark_checkpoints_as_bad(self, step: int) -> None:
        """Mark the checkpoints that may hold the difference which was found here in `step`."""
        self.differed_at = step
        if unproven := self._unproven(step):
            self._mark_as_bad(unproven)

    def _unproven(self, step: int) -> list[int]:
        equal_at = self._last_compared_step(step)
        return [saved for saved in self._saved_steps if saved >= equal_at]

    def is_worth_asking(self, step: int) -> bool:
        """Return whether a full comparison would show more than this step's vote does anyway."""
        if not self._within_steps or self._levelled_at is not None or self._equal_at == step:
            return False
        layout = self._parameters.layout(step)
        return layout.parts > 1 or not layout.is_on_host

    def compare_all(self, group: ProcessGroupWithVotes, step: int) -> bool:
        """Return whether all weights are equal. All members call this, and wait for their devices.

        Unlike `investigate`, it exchanges two numbers, however many members and weights there are.
        """
        layout = self._parameters.rebuild_layout()
        pieces = (piece for index in range(len(layout.watched)) for piece in layout.whole(index))
        digest = Digest(pieces, seed=layout.digest).value() if self._within_steps else NOTHING
        if not are_equal(*group.least("all weights", extremes(digest))):
            return False
        self._end_levelling(step)
        return True

    def note_equal(self, step: int) -> None:
        """Note that all weights with which this member began `step` are right, or are levelled."""
        self._equal_at = step

    # ---- at each vote

    def digest(self, step: int) -> int:
        """Return the digest to send with this step's vote, or NOTHING, which matches any digest.

        For weights on the CPU, that is the digest of this step's part. For weights on a GPU, it is
        the previous step's digest: this step's is only started, so that nobody waits for the GPU.
        """
        if not self._within_steps:
            return NOTHING
        if self._levelled_at is not None:
            # The members round differently, so real digests would differ in every step. Each member
            # sends NOTHING until the next levelling is due, and then a random number. The random
            # numbers differ, which starts the investigation.
            is_due = step - self._levelled_at >= self._within_steps
            return unequal_digest() if is_due else NOTHING
        if self._first_step is None or step < self._first_step:
            self._first_step = step
        layout = self._parameters.layout(step)
        if layout.is_on_host:
            # `layout.digest` covers the parameters' names and shapes. So the seed gives another
            # digest to a member that has other parameters, or is at another step.
            digest = Digest(layout.pieces(step % layout.parts), seed=layout.digest + step).value()
            if layout.parts == 1:
                return digest
        else:
            digest = self._digest_on_device(step)
        asks = self._equal_at < self._asks_until or step in self._last_steps
        return unequal_digest() if asks and self.is_worth_asking(step) else digest

    def _digest_on_device(self, step: int) -> int:
        # An aborted step is made again with the same weights, and keeps its digest.
        if step not in self._pending_digests:
            layout = self._parameters.layout(step)
            digest = Digest(layout.pieces(step % layout.parts), seed=layout.digest + step)
            # Of the older digests, only the previous step's is still needed.
            self._pending_digests = {
                at: earlier for at, earlier in self._pending_digests.items() if at == step - 1
            }
            self._pending_digests[step] = digest
        before = self._pending_digests.get(step - 1)
        return before.value() if before is not None else NOTHING

    def settings(self) -> int:
        """Return a digest of the optimizers' settings, such as their learning rates."""
        # The hash of numbers, unlike that of strings, is the same in every process.
        return hash(tuple(settings_of(self._registry.optimizers))) & _SETTINGS_MASK

    # ---- after a vote has shown a difference

    def level_settings(self, group: ProcessGroupWithVotes, rank: int) -> str:
        """Copy the optimizer settings of `rank`, and describe the first setting that changed."""
        optimizers = self._registry.optimizers
        own = torch.tensor(settings_of(optimizers), dtype=torch.float64, device="cpu")
        return take_over_settings(optimizers, group.allgather(own)[rank].tolist())

    def investigate(
        self, group: ProcessGroupWithVotes, step: int, names: Sequence[str], joined_at: int = 0
    ) -> Finding:
        """Find out why the digests differ. `names` has the members' names, in rank order.

        This reads all weights, and exchanges those that differ. Call it before the optimizer steps,
        since the step's gradients help to tell rounding from a real difference (rounding.py). If a
        peer is gone it raises StepInterrupted or PeerLost, and nothing has changed here.

        `joined_at` is the step at which this member got the job's state.
        """
        layout = self._parameters.rebuild_layout()
        # For weights on a device, the vote has carried the digest of the previous step.
        digest_step = step if layout.is_on_host else step - 1
        steps = [self._first_step, self._last_compared_step(step), self._levelled_at]
        has_differed = self._recent_newcomers(step).get(names[group.rank], joined_at) < joined_at
        # The shift makes the unsigned 64-bit digest fit into an int64.
        own = [layout.digest >> 1, *(_NO_STEP if at is None else at for at in steps)]
        gathered = group.allgather(torch.tensor([*own, joined_at, has_differed], device="cpu"))
        layout_digests, first_steps, last_compared_steps, levelled_steps, joins, have_differed = (
            gathered.T.tolist()
        )
        were_compared = [at != _NO_STEP for at in last_compared_steps]
        standings = list(map(Standing, joins, were_compared, map(bool, have_differed), strict=True))
        # `when` is a phrase for messages, such as "since a step between 400 and 500".
        equal_at, when = when_last_equal(step, first_steps, last_compared_steps, levelled_steps)
        if len(set(layout_digests)) > 1:
            # The members do not even have the same parameters.
            rows, what = first_difference(group, layout.texts, names)
            return real_difference(rows, names, f"{what}, {when}", standings, step)

        # Compare a digest of each whole parameter. A row is a member, and a column is a parameter.
        count = len(layout.watched)
        digests = [Digest(layout.whole(index), seed=0).value() for index in range(count)]
        # The leading zero keeps the tensor from being empty.
        digest_rows = group.allgather(torch.tensor([0, *digests], device="cpu"))[:, 1:].tolist()
        differing = differing_columns(digest_rows)
        self._pending_digests.clear()
        if not differing:
            self._end_levelling(step)
            return Finding(Conclusion.EQUAL)

        # The message names the first parameter that differs by more than rounding. Begin with the
        # parameters that the vote has compared, since `when` is known to be true only for them.
        compared_in_vote = layout.indices(digest_step % layout.parts)
        differing.sort(key=lambda index: index not in compared_in_vote)
        for watched in (layout.watched[index] for index in differing):
            if not differs_by_rounding(group, watched.parameter, step - equal_at):
                what = f"{watched.name} differs, {when}"
                return real_difference(list(map(tuple, digest_rows)), names, what, standings, step)
        # Rounding explains every difference. The caller levels the weights next.
        name = layout.watched[differing[0]].name
        source = longest_here(standings)
        finding = rounding_difference(name, when, names, source, is_new=self._levelled_at is None)
        self._levelled_at = step
        return finding

    def note_differing_newcomers(self, names: Iterable[str], step: int) -> None:
        """Remember that these newcomers have differed. An earlier step of theirs is kept."""
        self._differing_newcomers = dict.fromkeys(names, step) | self._recent_newcomers(step)

    def _recent_newcomers(self, step: int) -> dict[str, int]:
        differing = self._differing_newcomers.items()
        return {name: at for name, at in differing if step - at < NEWCOMER_STEPS}

    def _end_levelling(self, step: int) -> None:
        if self._levelled_at is not None:
            # The weights have stayed equal since they were levelled. Either the member whose
            # hardware rounds differently has left, or a flipped bit was mistaken for rounding.
            self._levelled_at = None
            self._first_step = step

    def _last_compared_step(self, step: int) -> int:
        """Return the latest step since which each weight was found equal, before `step`'s vote.

        Return _NO_STEP if some of this member's weights have never been compared.
        """
        if self._first_step is None or self._levelled_at is not None:
            return self._equal_at
        layout = self._parameters.layout(step)
        # This earlier step has compared the same part as the vote of `step` does.
        earlier_step = step - layout.parts - (0 if layout.is_on_host else 1)
        return max(self._equal_at, earlier_step if self._first_step <= earlier_step else _NO_STEP)

    def find_odd_scripts(
        self, group: ProcessGroupWithVotes, members: Sequence[MemberId], operation: str
    ) -> ScriptDifference:
        """Find the ranks whose script differs from the majority's.

        Call this after the members have issued different collectives. `operation` names the one
        that this member has issued. Scripts are compared by that, and by which parameters they
        train. In a tie, the member that has been in the job for longest is taken to be right. It
        has the lowest incarnation.
        """
        own = [
            f"{watched.name} {'trained' if watched.parameter.requires_grad else 'frozen'}"
            for watched in self._parameters.rebuild_layout().watched
        ]
        names = [member.replica_id for member in members]
        own.append(f"{operation} next")
        rows, what = first_difference(group, own, names)
        by_age = sorted(range(len(rows)), key=lambda rank: members[rank].incarnation)
        # In a tie, `most_common` returns the row that it saw first, which is the oldest member's.
        ((common, _),) = Counter(rows[rank] for rank in by_age).most_common(1)
        return ScriptDifference(
            odd_ranks=[rank for rank, row in enumerate(rows) if row != common],
            description=what,
        )

    def level(
        self, group: ProcessGroupWithVotes, source: int = 0, piece_bytes: int = PIECE_BYTES
    ) -> None:
        """Take over the parameters of rank `source`, bit for bit. All members call this together.

        It needs `piece_bytes` of scratch memory. If a peer is gone it raises StepInterrupted or
        PeerLost. Some pieces then have the values of `source`, and the others are unchanged.
        """
        for watched in self._parameters.rebuild_layout().watched:
            values = local_values(watched.parameter)
            if values is None:
                continue
            flat = values_in_memory(values)
            for piece in torch.split(flat, piece_bytes):
                # Round the length up to a multiple of 8 bytes, so that it can be viewed as int64.
                words = piece.new_zeros(len(piece) + -len(piece) % _WORD_BYTES)
                if group.rank == source:
                    words[: len(piece)] = piece
                # This sum is a broadcast from `source`, since all others contribute zeros.
                group.allreduce(words.view(torch.int64), ReduceOp.SUM).wait()
                piece.copy_(words[: len(piece)])
            # If the tensor's memory has gaps, `flat` is a copy and has to be written back.
            if not is_dense(values):
                values.detach().copy_(flat.view(values.dtype).view(values.shape))

    # ---- what a joiner fetches

    def state_dict(self) -> dict[str, object]:
        """Return what a joiner has to know of the members' earlier differences."""
        return {
            "levelled_at": self._levelled_at,
            "differing_newcomers": [list(each) for each in self._differing_newcomers.items()],
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load this state, and forget earlier comparisons, since the weights are replaced too."""
        self._levelled_at = state_dict["levelled_at"]
        self._differing_newcomers = dict(state_dict.get("differing_newcomers", ()))
        self._first_step = None
        self._equal_at = _NO_STEP
        self.differed_at = _NO_STEP
        self._asks_until = _NO_STEP
        self._saved_steps = []
        self._pending_digests.clear()


def unequal_digest() -> int:
    """Return a random number, which almost certainly differs from the other members' digests."""
    return secrets.randbits(62)


def extremes(digest: int | None) -> tuple[int, int]:
    """Return the digest and its negation, for an allreduce with MIN.

    That way one allreduce finds both the lowest and the highest digest. For the digests 5 and 7,
    the members send (5, -5) and (7, -7), and all get (5, -7). Pass that result to `are_equal`.
    """
    if digest is None or digest == NOTHING:
        return NOTHING, NOTHING
    return digest, -digest


def are_equal(least: int, least_negated: int) -> bool:
    """Return whether all digests were equal, by the results of a MIN over their `extremes`."""
    # The sum is the lowest digest minus the highest, so it is 0 only if all are equal. It is
    # positive if no member had a digest, since both numbers are then NOTHING.
    return least + least_negated >= 0

"""Averages the gradients of a module of which every rank of a replica group holds a copy.

A bucket's gradients lie in one row per rank of the group (gradient_rows.py). Averaging them has
three parts, all of which run beside the backward pass:

1. Reduce-scatter within the group: rank r gets the group's average of row r.
2. Rank r averages that row with rank r of the other groups. The row is reduced as if it were one
   parameter's gradient, so this part survives the death of a group like any other reduction.
3. All-gather within the group: every rank gets all rows, and so the same bits.

The result of part 2 becomes final only after the backward pass. So part 3 is first made *early*,
with a result that a failure may still replace. An early gather leaves a rank's own row alone, from
which part 2 can be repeated. After the pass the ranks agree on which early gathers have sent the
final result, and gather the other buckets again.

Each byte crosses the network between the groups once per group, not per rank. Parts 1 and 3 are
run even if the step aborts, so that the ranks of a group always issue the same operations.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterable
from typing import Protocol

import torch

from everstep.replica_groups.collectives.process_group import Work
from everstep.replica_groups.engine.divergence.comparison import are_equal, extremes
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.ranks.gradient_rows import Rows
from everstep.replica_groups.engine.reductions.buckets import (
    Bucket,
    GradientReduction,
    GradientWatch,
)
from everstep.torch_private.tracing import untraced

# Where the rows stay allocated, a gradient of this size moves into them as soon as it is computed.
# It is still in the processor's cache then, and the next gradient can use its memory.
TAKE_IN_BYTES = 64 << 10


class RankWatch(GradientWatch, Protocol):
    """A GradientWatch that also sees this rank's own gradients, before the group averages them.

    They arrive in `note_of_rank`.
    """

    def note_of_rank(self, gradients: torch.Tensor) -> None: ...


class _RowReduction(GradientReduction):
    """Part 2 for one bucket in one pass."""

    _may_share_later = True

    def __init__(self, rows: Rows, watch: GradientWatch | None) -> None:
        super().__init__(rows.own_bucket, watch)
        self.rows = rows
        # The script's count of writes to these gradients when the early gather began. After a
        # further write, the bucket is gathered again.
        self.writes_at_gather = 0

    def _drop_gradients(self) -> None:
        self.rows.drop_own_row()


@dataclasses.dataclass
class _Pass:
    """How far the buckets of a backward pass have come."""

    # The bucket that was added last, and its reduce-scatter, until its part 2 begins.
    scattering: tuple[Rows, Work] | None = None
    # The buckets whose part 2 has begun, and the early gathers of the first of these.
    reductions: list[_RowReduction] = dataclasses.field(default_factory=list)
    early_gathers: list[Work] = dataclasses.field(default_factory=list)
    # With `gathers_early`, the ranks look once between two buckets for results to gather.
    gathers_early: bool = False
    is_gather_due: bool = False
    trusts_early_gathers: bool = True
    # The ids of the parameters whose `.grad` may be replaced by a view.
    viewable_ids: set[int] = dataclasses.field(default_factory=set)


class CopiedGradients:
    """Takes the buckets of a backward pass through the three parts.

    `group_peers` connects the ranks of this group. `reduce` begins part 2. A pass calls `add` for
    each bucket and then `flush_last_bucket`, waits for part 2, and calls `gather`.
    """

    def __init__(
        self,
        group_peers: GroupPeers,
        reduce: Callable[[GradientReduction], None],
        watch: RankWatch | None = None,
    ) -> None:
        self._group_peers = group_peers
        self._reduce = reduce
        self._watch = watch
        self._rows_of: dict[Bucket, Rows] = {}
        self._pass = _Pass()
        # Each bucket has two parameters at whose gradients the bucket before it moves on to its
        # next part. These are their ids.
        self._milestones: set[int] = set()
        # The rows and the index of each parameter whose gradient is taken in at once, by its id.
        self._large: dict[int, tuple[Rows, int]] = {}
        # The rows that were found free to be filled in this backward pass.
        self._fillable: set[Rows] = set()

    def allow_views(self, parameter_ids: set[int]) -> None:
        """Let the next average replace the `.grad` of these parameters by views of the rows."""
        self._pass.viewable_ids = parameter_ids

    @untraced
    def free_unused_rows(self) -> None:
        """Make room for the activations of a forward pass."""
        if self._pass.scattering is None and not self._pass.reductions:
            for rows in self._rows_of.values():
                rows.free_if_unused()

    def pass_begins(self) -> None:
        self._fillable.clear()

    def note_gradient(self, parameter_id: int) -> None:
        """Do now what `add` would otherwise do later. This parameter has just got its gradient."""
        if parameter_id in self._large and parameter_id in self._pass.viewable_ids:
            rows, index = self._large[parameter_id]
            if rows in self._fillable or rows.can_be_filled():
                self._fillable.add(rows)
                rows.take_in(index)
        if self._pass.gathers_early and parameter_id in self._milestones:
            if self._pass.scattering is not None:
                self.flush_last_bucket()
            else:
                self._gather_early()

    def add(self, bucket: Bucket, *, gathers_early: bool = False) -> None:
        """Begin part 1 for a bucket whose gradients are complete. All ranks pass the same."""
        self._pass.gathers_early = gathers_early
        # A rank with unused parameters has missed milestones. It catches up here, so that all ranks
        # issue their operations in the same order.
        self.flush_last_bucket()
        self._gather_early()
        rows = self._rows_for(bucket)
        rows.fill()
        if self._watch is not None:
            self._watch.note_of_rank(rows.as_real)
        with self._group_peers.collectives(is_on_gpu=rows.as_real.is_cuda) as group:
            if gathers_early:
                # The script may have moved the module since it has wrapped it.
                group.connect_gpu(rows.as_real.device)
            # `what` labels the reduction. Only the first bucket of a pass has a label of its own.
            work = group.reduce_scatter(rows.as_real, what=bucket.what or "more gradients")
        self._pass.scattering = rows, work

    def _rows_for(self, bucket: Bucket) -> Rows:
        """Return the bucket's rows, which are made anew if the present ones cannot be reused.

        That is so if the module was moved or cast, or if the script has kept an old gradient.
        """
        rows = self._rows_of.get(bucket)
        if rows is None or not rows.can_be_filled():
            rows = self._rows_of[bucket] = Rows(
                bucket, self._group_peers.rank, self._group_peers.size
            )
            last = len(bucket.parameters) - 1
            self._milestones.update(id(bucket.parameters[at]) for at in (last // 4, 2 * last // 3))
            for index, parameter in enumerate(bucket.parameters):
                if bucket.keeps_memory and parameter.nbytes >= TAKE_IN_BYTES:
                    self._large[id(parameter)] = rows, index
        return rows

    def flush_last_bucket(self) -> None:
        """Begin part 2 for the bucket that was added last."""
        this = self._pass
        if this.scattering is None:
            return
        rows, work = this.scattering
        this.scattering = None
        # `add` leaves this to us, since the script's own hook may still want the last gradient.
        rows.swap_in_views(this.viewable_ids)
        self._group_peers.wait(work)
        this.reductions.append(_RowReduction(rows, self._watch))
        this.is_gather_due = this.gathers_early
        self._reduce(this.reductions[-1])

    def _gather_early(self) -> None:
        """Begin part 3 for as many buckets as that is possible for without waiting for a group."""
        this = self._pass
        if not this.is_gather_due:
            return
        this.is_gather_due = False
        due = this.reductions[len(this.early_gathers) :]
        is_on_gpu = all(reduction.rows.as_real.is_cuda for reduction in due)
        with self._group_peers.collectives(is_on_gpu=is_on_gpu) as group:
            # A GPU queues the gather behind part 2. On the CPU, part 2 must have ended everywhere.
            if not is_on_gpu:
                ended = _count_leading(reduction.has_ended for reduction in due)
                (ended,) = group.on_cpu.least("an early gather", [ended], is_patient=True)
                due = due[:ended]
            for reduction in due:
                rows = reduction.rows
                reduction.writes_at_gather = rows.scripts_writes()
                # While a failure is being handled, there is no result. The others still expect one.
                average, work = reduction.share_result() or (rows.own_row, None)
                this.early_gathers.append(group.gather_early(rows.as_real, average, after=work))

    def distrust_early_gathers(self) -> None:
        """Gather all again, since the script may have written to its views amid the pass."""
        self._pass.trusts_early_gathers = False

    def gather(self) -> None:
        """End part 3, and put the averages into `.grad`. Part 2 must have ended for all buckets."""
        this = self._pass
        self._pass = _Pass()
        for work in this.early_gathers:
            self._group_peers.wait(work)
        final_count = self._count_final(this)
        for reduction in this.reductions:
            reduction.release()
        late = [reduction.rows for reduction in this.reductions[final_count:]]
        with self._group_peers.collectives() as group:
            works = [group.all_gather(rows.as_real) for rows in late]
        for reduction in this.reductions[:final_count]:
            # Rows that were gathered early lack `scale`, which turns the average over the groups
            # into one over all their batches.
            if reduction.scale != 1.0:
                reduction.rows.scale_other_rows(reduction.scale)
            reduction.rows.hand_over()
        for rows, work in zip(late, works, strict=True):
            self._group_peers.wait(work)
            rows.hand_over()

    def _count_final(self, this: _Pass) -> int:
        """Return for how many of the first buckets every rank has sent its final result early."""
        early = this.reductions[: len(this.early_gathers)]
        if not early:
            return 0
        # `share_result` gave the early gather the result of part 2. `stop_sharing` returns False
        # if that result has been replaced since, as after a failure.
        are_final = [
            it.stop_sharing() and it.writes_at_gather == it.rows.scripts_writes() for it in early
        ]
        own_count = _count_leading(are_final) if this.trusts_early_gathers else 0
        # Each rank scales the rows that it has received, so all must use the same factors.
        scales = hash(tuple(reduction.scale for reduction in early)) >> 2
        with self._group_peers.collectives() as group:
            count, *scale_extremes = group.on_cpu.least(
                "the end of a backward pass", [own_count, *extremes(scales)], is_patient=True
            )
        return count if are_equal(*scale_extremes) else 0


def _count_leading(flags: Iterable[bool]) -> int:
    return sum(itertools.takewhile(bool, flags))

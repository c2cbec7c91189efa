"""The interface through which a failed batch is identified, retried on another group, or skipped.

A *source* is an es.DistributedSampler or es.ShardedLoader, and each has a `Tracker`. After a
failure, diagnosis.py asks the trackers which samples each group had, and has them apply the ranks'
common decision, the `Resolution`. A sample is *set aside* while no group may retry it.
"""

import itertools
from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from everstep.core.batches.dealing import reordered
from everstep.core.batches.evidence import Batch, Sample, Unreadable, batch_of, samples_of
from everstep.core.batches.suspect_batches import Resolution
from everstep.core.types import MemberId

# Logs and the status name this much of a batch. The source's state has all of a skipped one.
NAMES_CHARS_MAX = 600
# A report has room for this many batches of each source. A step with more blames its latest.
HELD_MAX = 1024


class Tracker(Protocol):
    """How one source assigns its numbered samples to the members, which are given as text."""

    # No step can be made without the samples that are next, so none may be set aside.
    keeps_order: bool

    @property
    def is_blocked(self) -> bool:
        """Whether nothing is left to draw but what is set aside, so that the loop cannot end."""

    def held(self, *, only_reduced: bool) -> list[list[int]]:
        """Return the uncommitted batches that this rank's script has got.

        With `only_reduced`, omit those whose gradients have not gone into a reduction yet.
        """

    def unreadable(self) -> list[int] | None:
        """Return the samples to blame if a read of this source has just raised, or else None.

        The list is empty if the exception says nothing against the batch, as in an outage.
        """

    def dealt_to_others(self, present: Collection[str]) -> dict[str, list[int]]:
        """Return what the step at hand has dealt to each member that is not among `present`."""

    def is_pending(self, number: int) -> bool:
        """Return whether the sample is neither committed nor skipped."""

    def describe(self, numbers: Sequence[int]) -> str:
        """Return the words by which the user knows these samples."""

    # `is_fatal` means that the samples have crashed a group, and not only made a step abort.
    def skip(self, numbers: Sequence[int], step: int, why: str, *, is_fatal: bool) -> None: ...

    def set_aside(self, numbers: Sequence[int]) -> None:
        """Keep exactly these samples from being drawn."""

    def order(self, members: Sequence[str]) -> list[str]:
        """Return the groups in the order in which the step at hand deals to them."""

    def place_of(self, number: int, groups: int) -> int | None:
        """Return the index in that order of the group that will draw the sample, if any will."""

    # This replaces the order that the method `order` returns.
    def reorder(self, order: list[str]) -> None: ...


class StreamTracker(Tracker, Protocol):
    """The tracker of a source whose failed reads do not reach the script."""

    @property
    def awaits_data(self) -> bool:
        """Whether this rank has a shard that is not ready."""

    def reports(self, source: str) -> list[Unreadable]:
        """Report the data that this rank cannot read. `source` is this source's name."""

    # This skips or postpones the unreadable data, as `report.remedy` says.
    def remedy(self, report: Unreadable, step: int) -> None: ...


class Trackers:
    """The trackers of all sources, by the sources' names."""

    def __init__(self) -> None:
        self.by_name: dict[str, Tracker] = {}
        self.streams: dict[str, StreamTracker] = {}

    def held(self, *, only_reduced: bool) -> tuple[Batch, ...]:
        """Return this rank's batches. The n-th has the n-th draw from each source."""
        by_source = [
            [
                batch_of(_named(name, numbers))
                for numbers in tracker.held(only_reduced=only_reduced)[-HELD_MAX:]
            ]
            for name, tracker in self.by_name.items()
        ]
        return tuple(sum(draw, ()) for draw in itertools.zip_longest(*by_source, fillvalue=()))

    def unreadable(self) -> set[Sample] | None:
        """Return the samples to blame if a read has just raised, or else None."""
        failed_reads = [
            _named(name, numbers)
            for name, tracker in self.by_name.items()
            if (numbers := tracker.unreadable()) is not None
        ]
        return set(itertools.chain(*failed_reads)) if failed_reads else None

    def dealt_to_others(self, present: Iterable[MemberId]) -> dict[str, set[Sample]]:
        names = set(map(str, present))
        dealt: dict[str, set[Sample]] = {}
        for name, tracker in self.by_name.items():
            for member, numbers in tracker.dealt_to_others(names).items():
                dealt.setdefault(member, set()).update(_named(name, numbers))
        return dealt

    def pending(self, samples: set[Sample]) -> set[Sample]:
        """Return the samples still to be drawn. A joiner's script may have yet to make a source."""
        trackers = self.by_name
        return {
            (name, it)
            for name, it in samples
            if name not in trackers or trackers[name].is_pending(it)
        }

    def describe(self, samples: set[Sample]) -> str:
        texts = []
        for name, tracker in self.by_name.items():
            if numbers := _numbers_in(name, samples):
                of_source = f" of {name!r}" if len(self.by_name) > 1 else ""
                texts.append(tracker.describe(numbers) + of_source)
        text = " and ".join(texts) or "a batch"
        return text if len(text) <= NAMES_CHARS_MAX else f"{text[:NAMES_CHARS_MAX]}…"

    def carry_out(
        self, name: str, resolution: Resolution, step: int, members: Sequence[MemberId]
    ) -> None:
        """Have this source skip, set aside and deal as the resolution says."""
        tracker = self.by_name[name]
        for skip in resolution.skips:
            if numbers := _numbers_in(name, skip.samples):
                tracker.skip(numbers, step, skip.why, is_fatal=skip.is_fatal)
        # Each report names data of a ShardedLoader that cannot be read, and whether to postpone or
        # skip it. `remedy` does that.
        for report in resolution.unreadable:
            source, _ = report.sample
            if source == name:
                self.streams[name].remedy(report, step)
        tracker.set_aside(_numbers_in(name, resolution.set_aside))
        if not resolution.trials:
            return
        # `trials` are batches to retry. Reorder the groups, so that another group draws each.
        order = tracker.order(list(map(str, members)))
        failed_at: dict[int, set[str]] = {}
        for case in resolution.trials:
            numbers = _numbers_in(name, samples_of(case.batch))
            place = tracker.place_of(numbers[0], len(order)) if numbers else None
            if place is not None:
                failed_at.setdefault(place, set()).add(case.member.replica_id)
        if (new_order := reordered(order, failed_at, members)) != order:
            tracker.reorder(new_order)


def _named(source: str, numbers: Iterable[int]) -> list[Sample]:
    return [(source, number) for number in numbers]


def _numbers_in(source: str, samples: set[Sample]) -> list[int]:
    return sorted(number for name, number in samples if name == source)

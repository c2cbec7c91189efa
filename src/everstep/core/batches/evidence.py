"""Finds the groups and batches behind an aborted step or a group's death.

Before the next attempt at a step, the workers exchange RankReports (an *inquiry*), and each derives
the same Faults from them (rule B1 of docs/internals/protocol.md). A failed batch is then an open
*case* until it has passed or is skipped (suspect_batches.py).
"""

import enum
import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from everstep.core.types import MemberId

# A sample is the name of its source (a sampler or loader), and a number that only this source
# understands.
Sample = tuple[str, int]
# No batch has more samples in a row. The limit keeps a damaged message from filling the memory.
SPAN_MAX = 1 << 24

NOT_FINITE = "its gradients are not finite"
_DREW_MORE = "its script has skipped a batch, and those of the group's other ranks have not"


class Span(msgspec.Struct, frozen=True, array_like=True):
    """The samples of one source from `start` up to, but without, `stop`."""

    source: str
    start: int
    stop: int


# Samples travel in this form, since most of them are consecutive.
Batch = tuple[Span, ...]


def batch_of(samples: Iterable[Sample]) -> Batch:
    spans: list[Span] = []
    for source, number in sorted(set(samples)):
        is_next = spans and (spans[-1].source, spans[-1].stop) == (source, number)
        start = spans.pop().start if is_next else number
        spans.append(Span(source, start, number + 1))
    return tuple(spans)


def samples_of(batch: Batch) -> set[Sample]:
    return {
        (span.source, number)
        for span in batch
        for number in range(span.start, span.stop)[:SPAN_MAX]
    }


class Death(msgspec.Struct, frozen=True, tag="death"):
    """A member has raised, hung, crashed or run out of memory, so its batch may be the cause.

    A kill or the loss of a node says nothing against a batch, and does not count here.
    """

    member: MemberId
    why: str
    # Its batch, or None if it could not tell. The survivors then work out which it was assigned.
    batch: Batch | None = None
    # The member is only stuck so far, and may wake up.
    is_left_behind: bool = False


class Remedy(enum.IntEnum):
    """What the job does about a stream's data that cannot be read."""

    POSTPONE = 1
    SKIP_BATCH = 2
    # The shard ends at the batch.
    SKIP_REST = 3
    # The shard's loader skips a piece of its data, and reads on.
    SKIP_PIECE = 4


class Unreadable(msgspec.Struct, frozen=True):
    """A rank cannot read this batch of a stream, although it can read other data (B7)."""

    sample: Sample
    why: str
    remedy: Remedy
    # The name of the unreadable part of the shard, such as the rest of one file, or "".
    piece: str = ""


class Objection(enum.IntEnum):
    """Why a rank has voted no."""

    NONE = 0
    # The script has not called `step()`. A GradScaler does that after an overflow.
    NO_STEP = 1
    # Everstep itself objects, for a reason that says nothing against a batch.
    OTHER = 2
    # The averaged gradients are not finite, whichever group has caused that.
    BAD_AVERAGE = 3
    # The script has called `report_error`.
    REPORTED = 4
    # This rank has drawn more batches than another rank of its group.
    DREW_MORE = 5


class RankReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one rank knows of the latest attempt, and of the open cases."""

    member: MemberId
    # The rank's setting, or None for the default. The lowest number counts, so that all members
    # come to one resolution.
    max_skips: int | None
    # The `checksum_of` the members with which the attempt has begun.
    begun_among: bytes = b""
    objection: Objection = Objection.NONE
    why: str = ""
    # The batches that the rank has put into the attempt, in the order of their draws.
    held: tuple[Batch, ...] = ()
    # The indices of those that have caused the problem, if the rank can tell.
    blamed: tuple[int, ...] = ()
    # The first reduced backward pass in which its own gradients were not finite, counted from 1.
    bad_pass: int = 0
    deaths: tuple[Death, ...] = ()
    # The samples of open cases that are no longer to be drawn, as after their commit.
    settled: Batch = ()
    # The script's loop can neither continue nor end without the samples whose retry is postponed.
    is_blocked: bool = False
    unreadable: tuple[Unreadable, ...] = ()
    # The rank has a shard that is not ready.
    awaits_data: bool = False

    @property
    def samples(self) -> set[Sample]:
        return {sample for batch in self.held for sample in samples_of(batch)}

    @property
    def blamed_samples(self) -> set[Sample]:
        """The samples of the blamed batches, or all held samples if the rank blames none."""
        blamed = {sample for index in self.blamed for sample in samples_of(self.held[index])}
        return blamed or self.samples

    @property
    def has_overflowed(self) -> bool:
        """Whether the script has skipped `step()` after this rank's gradients were not finite."""
        return self.objection is Objection.NO_STEP and self.bad_pass > 0

    @property
    def has_problem(self) -> bool:
        """Whether the rank objects. A skipped `step()` counts only after an overflow."""
        return self.objection > Objection.NO_STEP or self.has_overflowed


def of_group(ranks: Sequence[RankReport], suspects: set[Sample]) -> list[RankReport]:
    """Return those reports of a group's ranks that the other groups need to hear.

    `suspects` are the samples of the open cases. A rank that holds more batches than another gets
    the objection DREW_MORE, unless it objects with BAD_AVERAGE or REPORTED.
    """
    fewest = min((len(each.held) for each in ranks if each.held), default=0)
    relevant = []
    for each in ranks:
        rank_report = each
        if len(each.held) > fewest and each.objection < Objection.BAD_AVERAGE:
            # This rank has drawn more batches than another, so its script has skipped one. It has
            # trained on the last batch at least, so only the earlier ones are blamed.
            blamed = tuple(range(len(each.held) - 1))
            rank_report = msgspec.structs.replace(
                each, objection=Objection.DREW_MORE, why=_DREW_MORE, blamed=blamed
            )
        has_evidence = each.bad_pass or each.deaths or each.settled or each.is_blocked
        has_data_problem = each.unreadable or each.awaits_data
        has_suspect = not suspects.isdisjoint(each.samples)
        if rank_report.has_problem or has_evidence or has_data_problem or has_suspect:
            relevant.append(rank_report)
    return relevant


def checksum_of(members: Iterable[MemberId]) -> bytes:
    names = " ".join(sorted(map(str, members)))
    return hashlib.blake2b(names.encode(), digest_size=8).digest()


def without_hearsay(rank_report: RankReport) -> RankReport:
    """Return what a report proves if the members have changed since its attempt began.

    A NaN from a member that is now gone may have made all others vote no. So their batches have
    neither failed nor passed.
    """
    if not rank_report.has_problem or rank_report.bad_pass == 1:
        return rank_report
    return msgspec.structs.replace(
        rank_report, objection=Objection.OTHER, held=(), blamed=(), bad_pass=0
    )


class Fault(NamedTuple):
    """A group has failed with these samples. There are none if the script has its own loader."""

    member: MemberId
    why: str
    samples: set[Sample]
    is_fatal: bool = False
    # Everstep itself has seen gradients that are not finite.
    is_measured: bool = False
    is_left_behind: bool = False


def faults_in(rank_reports: Sequence[RankReport]) -> list[Fault]:
    """Return a fault for each group that has caused the abort, and one for each death."""
    faults: dict[MemberId, Fault] = {}
    for each in _culprits(rank_reports):
        is_traced = each.bad_pass and each.objection is not Objection.REPORTED
        is_measured = each.bad_pass > 0 or each.objection is Objection.BAD_AVERAGE
        first = Fault(
            each.member, NOT_FINITE if is_traced else each.why, set(), is_measured=is_measured
        )
        faults.setdefault(each.member, first).samples.update(each.blamed_samples)
    deaths = {death.member: death for each in rank_reports for death in each.deaths}
    fatal = [
        Fault(
            it.member,
            it.why,
            samples_of(it.batch or ()),
            is_fatal=True,
            is_left_behind=it.is_left_behind,
        )
        for it in deaths.values()
    ]
    return [*faults.values(), *fatal]


def _culprits(rank_reports: Sequence[RankReport]) -> list[RankReport]:
    """Return the reports of the ranks that caused the abort, rather than merely noticed it."""
    objectors = [each for each in rank_reports if each.objection >= Objection.BAD_AVERAGE]
    origins = first_not_finite(rank_reports)
    if not objectors or not origins:
        return objectors
    # One group's NaN makes all object. And it may have reached all ranks of that group, of which
    # the script may know the right one.
    return [each for each in origins if each.objection is Objection.REPORTED] or origins


def first_not_finite(rank_reports: Sequence[RankReport]) -> list[RankReport]:
    """Return the ranks at which a NaN has begun. Later passes add to an average that has it."""
    first = min((each.bad_pass for each in rank_reports if each.bad_pass), default=None)
    return [each for each in rank_reports if each.bad_pass == first]

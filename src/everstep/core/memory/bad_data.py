"""Decides whether a step's data has caused a failure, so that the next attempt may skip that data.

A resume is exact, so a repetition is an experiment. A failure within a step makes that step's data
a *suspect*. `decide` has the rules:

    the failure                                        the verdict   uses a restart
    is outside a step, or the step has succeeded       NONE          as usual
    is new                                             REPEAT        yes
    is like an earlier one, with the same data         SKIP          no, and gives that one back
    recurs although the step's data was skipped        WITHDRAW      yes

Weights that are not finite show only at a save. The next attempt then checks each step, and the
step that it finds is a new suspect.

Each agent decides on the failure of its own node. The next attempt takes the greatest `BadData`.
"""

import enum
from collections.abc import Collection
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from everstep.core.memory.skips import Activity, Hole, Skip, StepData, describe_samples

# Several bad samples may be loading at once, and any of them may fail first.
SUSPECTS_MAX = 4

_ADVICE = (
    "{}. If its data is the cause, repair the sample in place, or pass max_skips=N to "
    "es.MemoryCheckpointer or the trainer's adapter (`everstep help bad-data`)"
)
_STREAM = (
    "{}. Its data cannot be skipped, since a stream cannot be read past an error. Catch the error "
    "within the stream, and yield the next sample there"
)
_NOT_FINITE = "the weights turn NaN or infinite, and any rank may have the bad sample"
_WITHDRAWN = (
    "step {:,} fails with other data too, so nothing is skipped. The cause is a bug, an outage, or "
    "more bad data in a row. For that, run `everstep rollback STEP --skip-steps N`"
)


class Verdict(enum.IntEnum):
    """What follows a failure. If the nodes differ, the highest applies."""

    NONE = 0
    REPEAT = 1
    SKIP = 2
    WITHDRAW = 3


class Suspect(msgspec.Struct, frozen=True, order=True):
    """A failure within a step, of a kind that data can cause."""

    data: StepData
    rank: int
    # This is for people.
    cause: str
    # Failures of one kind have the same signature, such as an exception's class and line.
    signature: str

    @property
    def is_not_finite(self) -> bool:
        return self.data.activity is Activity.NOT_FINITE

    def is_like(self, other: Suspect) -> bool:
        """Return whether one step has failed in one way, with any data and on any rank."""
        return (self.data.step, self.signature) == (other.data.step, other.signature)

    def as_skip(self) -> Skip:
        skip = Skip(step=self.data.step, rank=self.rank, holes=self.data.holes)
        if self.is_not_finite:
            # NaN spreads to all ranks, so the one that has reported it is not named.
            return replace(skip, why=_NOT_FINITE)
        return replace(skip, why=self.cause, indices=self.data.samples)

    def describe_repetition(self) -> str:
        skip = self.as_skip()
        samples = describe_samples(skip.indices)
        with_samples = f", with samples {samples} of rank {self.rank}" if samples else ""
        return f"step {skip.step:,} has failed twice in the same way ({skip.why}){with_samples}"


class BadData(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """What the agents know of one training's data. Of two records, the greater is the newer."""

    # The latest verdict, and the generation in which it was reached.
    generation: int = 0
    verdict: Verdict = Verdict.NONE
    # The data of these is skipped. A checkpoint lists a skip only once its step has succeeded.
    proven: tuple[Suspect, ...] = ()
    # These have failed once.
    suspects: tuple[Suspect, ...] = ()
    # This step fails with any data.
    innocent_step: int = 0
    # The weights turn NaN or infinite in that step, so the job must end.
    has_diverged: bool = False
    # Up to this step, the weights are checked after each optimizer step.
    checked_until: int = 0
    # The weights were not finite at that step, and no skip explains that yet.
    has_unexplained_nan: bool = False
    # The steps up to this one have succeeded, with the data that they have now.
    succeeded: int = 0
    # The skips up to this step are in a checkpoint, and no longer here.
    saved_step: int = 0
    # The job's skips have given back this many restarts in all.
    refunds: int = 0

    @property
    def last_open_step(self) -> int:
        """The last step whose repetition is to show whether data is at fault, or 0."""
        steps = (it.data.step for it in (*self.proven, *self.suspects))
        return max([self.checked_until, *steps])

    def forgotten(self, generation: int) -> BadData:
        """Return the record for a training that takes another course, as after a rollback."""
        return BadData(generation=generation, refunds=self.refunds)

    def resumed_at(
        self, step: int, skipped: Collection[tuple[Hole, ...]], generation: int
    ) -> BadData:
        """Return what holds after a resume from a checkpoint that has the `skipped` holes."""
        # From an older checkpoint, the steps have data again that was skipped since.
        known = self.forgotten(generation) if step < self.saved_step else self
        proven = tuple(it for it in known.proven if it.data.holes not in skipped)
        return replace(known, proven=proven, saved_step=step)

    def after_steps(self, step: int) -> BadData:
        """Note that an attempt has completed the steps up to this one."""
        suspects = tuple(it for it in self.suspects if it.data.step > step)
        return replace(self, suspects=suspects, succeeded=max(self.succeeded, step))

    def after_nan(self, step: int, generation: int) -> BadData:
        """Note that the weights have stopped being finite at this step, or an earlier one."""
        return replace(
            self,
            generation=generation,
            verdict=Verdict.REPEAT,
            checked_until=max(self.checked_until, step),
            has_unexplained_nan=True,
        )


class Decision(NamedTuple):
    """The result of one failure."""

    known: BadData
    # The next attempt tests the data, so the failure does not count against the checkpoint.
    is_under_test: bool = False
    # The failure uses up no restart.
    is_free: bool = False
    # A line for the log, or "".
    line: str = ""


def decide(known: BadData, failure: Suspect, generation: int, *, may_skip: bool) -> Decision:
    """Decide what follows a failure. `may_skip` says that the script has passed `max_skips`."""
    step = failure.data.step
    # Only a check shows that a step has left the weights finite.
    if not failure.is_not_finite and (step <= known.succeeded or step == known.innocent_step):
        return Decision(known)
    known = replace(known, generation=generation)
    if any(map(failure.is_like, known.proven)):
        return _withdraw(known, failure)

    holes = failure.data.holes
    if not any(failure.is_like(it) and it.data.holes == holes for it in known.suspects):
        # The failure that has led to the checks has used a restart, and this one only locates it.
        is_located = failure.is_not_finite and not any(it.is_not_finite for it in known.suspects)
        suspects = (*known.suspects, failure)[-SUSPECTS_MAX:]
        known = replace(known, verdict=Verdict.REPEAT, suspects=suspects)
        return Decision(known, is_under_test=may_skip and bool(holes), is_free=is_located)

    twice = failure.describe_repetition()
    known = replace(known, verdict=Verdict.REPEAT)
    if failure.data.activity is Activity.READING_STREAM:
        return Decision(known, line=_STREAM.format(twice))
    if not may_skip:
        return Decision(known, line=_ADVICE.format(twice))
    if not holes:
        return Decision(known)
    line = f"{twice}. The next attempt skips its data"
    return Decision(_skip(known, failure), is_under_test=True, is_free=True, line=line)


def _skip(known: BadData, failure: Suspect) -> BadData:
    """Add a skip. Each later step then has other data, so nothing is known of those."""
    step = failure.data.step
    return replace(
        known,
        verdict=Verdict.SKIP,
        proven=(*(it for it in known.proven if it.data.step <= step), failure),
        suspects=tuple(it for it in known.suspects if it.data.step < step),
        has_unexplained_nan=known.has_unexplained_nan and step > known.checked_until,
        succeeded=min(known.succeeded, step - 1),
        refunds=known.refunds + 1,
    )


def _withdraw(known: BadData, failure: Suspect) -> Decision:
    step = failure.data.step
    known = replace(
        known,
        verdict=Verdict.WITHDRAW,
        proven=tuple(it for it in known.proven if it.data.step < step),
        suspects=(),
        innocent_step=step,
        has_diverged=failure.is_not_finite,
    )
    if known.has_diverged:
        # The next attempt only raises es.Diverged, on all ranks.
        return Decision(known, is_under_test=True, is_free=True)
    return Decision(known, line=_WITHDRAWN.format(step))

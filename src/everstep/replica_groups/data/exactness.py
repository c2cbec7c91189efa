"""Keeps a job with `exact=True` exact, and says so when it no longer is.

A job is *exact* if its weights are those of an undisturbed run, up to rounding. That takes two
rules. A step commits only with all its *blocks* (the sampler's batches), and is otherwise repeated.
So no later step makes up for a block, and the n-th step always has the same blocks. And each batch
has its own seeds (batch_seeds.py).

An *iteration* may step several optimizers. Only the first of those steps has blocks, and the others
must commit or abort as it did.
"""

import enum
import logging

import msgspec

from everstep.errors import ConfigError
from everstep.replica_groups.data.sampler_progress import SamplerProgress, Share
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.reductions.header import Contributions

log = logging.getLogger("everstep")

_HELP = "(`everstep help exact runs`)"
_LACKS_BLOCKS = (
    "batches are missing, for example after a group's failure. An exact job repeats such a step"
)
_FOLLOWS_ABORT = "the step of an earlier optimizer is repeated, and so is this one"
_LEFT_EARLY = (
    "the script left an epoch early in which a step had aborted, so it may have run one step fewer"
)
_OTHER_OPTION = (
    "the sampler has {own} in this group, and {job} in the others: start all with the same script"
)


class Record(msgspec.Struct):
    """What an exact job's weights depend on. Joiners and checkpoints get it."""

    batch_size: int
    global_batch_size: int | None
    length: int
    # Why the job is no longer exact, or "".
    why_inexact: str = ""
    # The latest epoch in which a step has aborted, and so has taken two iterations of the loop.
    aborted_in_epoch: int = -1

    @property
    def settings(self) -> str:
        return (
            f"exact=True, batch_size={self.batch_size}, global_batch_size={self.global_batch_size} "
            f"and {self.length} samples"
        )

    def differs_from(self, other: Record) -> bool:
        return self.settings != other.settings


class _Outcome(enum.Enum):
    """What has become of the iteration's step with blocks."""

    UNKNOWN = enum.auto()
    COMMITTED = enum.auto()
    ABORTED = enum.auto()
    # The loaded state already includes that step, so it ran again without an update.
    REPLAYED = enum.auto()


class Exactness:
    """One exact sampler's rules for a commit, and its record. Both are alike on all members."""

    def __init__(self, engine: EngineApi, progress: SamplerProgress) -> None:
        self._engine = engine
        self._progress = progress
        self.record = Record(progress.batch_size, progress.global_batch_size, progress.length)
        self._outcome = _Outcome.UNKNOWN

    def objection(self, contributions: Contributions, share: Share) -> str:
        """Return why a step with these contributions must not commit, or "".

        `contributions` says what each member has drawn from this sampler, and `share` which part of
        its group's samples this rank draws.
        """
        # In a usual step, all members have drawn equally often and none is missing. `slots` is 0
        # for a member that has drawn nothing.
        is_usual_step = contributions.common(share.total) is not None
        if is_usual_step or any(drawn.slots for drawn in contributions.values()):
            return "" if self._progress.is_whole(contributions, share) else _LACKS_BLOCKS
        # Nobody has drawn, as in the step of an iteration's second optimizer.
        if self._outcome is _Outcome.REPLAYED:
            self.lose("it has resumed between the steps of two optimizers")
        return _FOLLOWS_ABORT if self._outcome in (_Outcome.ABORTED, _Outcome.REPLAYED) else ""

    def step_decided(self, *, is_committed: bool, has_blocks: bool) -> None:
        """Record a step's outcome. `has_blocks` says that it trained on this sampler's data."""
        iteration = self._engine.iteration
        if iteration.has_left_course:
            self.lose(
                "it resumed in the middle of an iteration, and the script took a different code path"
            )
        if has_blocks and iteration.is_replay:
            self._outcome = _Outcome.REPLAYED
        elif has_blocks:
            self._outcome = _Outcome.COMMITTED if is_committed else _Outcome.ABORTED
            if not is_committed:
                self.record.aborted_in_epoch = self._progress.epoch
        elif iteration.steps == 1:
            # This step has begun an iteration that does not draw from this sampler.
            self._outcome = _Outcome.UNKNOWN
        elif self._outcome is _Outcome.COMMITTED and not is_committed:
            self.lose("one optimizer has stepped, and the step of the next has aborted")

    def loop_is_left(self) -> None:
        """Note a `break` out of the loop over steps, which has no chance to repeat the last one."""
        if self._outcome is _Outcome.ABORTED:
            self.lose(_LEFT_EARLY)

    def epoch_is_left_early(self) -> None:
        """Note that the script skips the rest of the epoch. It may have counted its iterations."""
        if self.record.aborted_in_epoch == self._progress.epoch:
            self.lose(_LEFT_EARLY)

    def lose(self, why: str) -> None:
        """Note that the job is no longer exact. All members call this at the same step."""
        if not self.record.why_inexact:
            self.record.why_inexact = why
            if self._engine.is_first_rank_present():
                log.warning("the job is no longer exact: %s %s", why, _HELP)

    def load(self, saved: Record | None, *, has_trained: bool) -> None:
        """Adopt the record of a loaded state. `saved` is None if that had no `exact=True`.

        `has_trained` says that the loaded sampler is past its first sample. Raises ConfigError if
        the state is from a running job with other settings.
        """
        self._outcome = _Outcome.UNKNOWN
        if saved is not None and not saved.differs_from(self.record):
            self.record = saved
        else:
            settings = "no exact=True" if saved is None else saved.settings
            _refuse_in_running_job(self._engine, own=self.record.settings, job=settings)
            self.record.why_inexact = f"its earlier steps had {settings}" if has_trained else ""
        if self.record.why_inexact and not _is_from_running_job(self._engine):
            log.warning("the job is not exact: %s %s", self.record.why_inexact, _HELP)


def state_of(record: Record) -> str:
    """Return the record as one string, which every checkpoint format stores as it is."""
    return msgspec.json.encode(record).decode()


def record_in(state: str) -> Record | None:
    return msgspec.json.decode(state, type=Record) if state else None


def load_without_option(engine: EngineApi, saved: Record) -> None:
    """React to the state of an exact job in a sampler without `exact=True`."""
    _refuse_in_running_job(engine, own="no exact=True", job=saved.settings)
    if not saved.why_inexact:
        log.warning("the job is no longer exact: this script's sampler has no exact=True %s", _HELP)


def _refuse_in_running_job(engine: EngineApi, *, own: str, job: str) -> None:
    # The groups would deal the batches differently, and no step would commit.
    if _is_from_running_job(engine):
        raise ConfigError(_OTHER_OPTION.format(own=own, job=job))


def _is_from_running_job(engine: EngineApi) -> bool:
    """Return whether the state that is being loaded comes from another group."""
    return engine.has_joined and not engine.is_from_checkpoint

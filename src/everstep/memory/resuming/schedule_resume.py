"""Gives a resumed training the settings and the schedule of its present script.

state/setting_edits.py finds and applies the edits. epoch_length.py notices if an epoch has another number
of steps. This file joins them with a session, its log and its errors.
"""

import contextlib
import math
import sys
from collections.abc import Collection
from typing import Any

import msgspec
import xxhash
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from everstep.core.memory.choice import Bounds
from everstep.core.memory.messages import LogOnce
from everstep.core.memory.plan import ResumePlan
from everstep.errors import StateMismatch
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.options import Options
from everstep.memory.resizing import rank_schedules
from everstep.memory.resizing.rank_schedules import RankSchedule
from everstep.memory.resizing.sizes import Sizes
from everstep.memory.resuming.adapted_lengths import adapted_length
from everstep.memory.resuming.epoch_length import EpochLength, EpochPosition, Ratios
from everstep.memory.resuming.late_schedulers import RestoredRates
from everstep.memory.resuming.optimization import optimization_in
from everstep.memory.script_state import ScriptState
from everstep.settings.redaction import redacted_words
from everstep.state.found.rate_counters import divides_by_ranks, lengths_follow_ranks
from everstep.state.object_settings import Setting
from everstep.state.objects import Objects
from everstep.state.setting_edits import Length, SettingEdits, SettingsRecord
from everstep.torch_private.tracing import untraced

_OWN_COUNTER = (
    "the script computes its learning rate from the counter `{}`, and an epoch {} another number "
    "of steps. Compute the rate from the loop's own numbers, as from `epoch * len(loader) + index`"
)
_UNKNOWN = (
    "the checkpoint does not show whether the script was edited or the training has changed these "
    "settings, so it takes precedence: {}. To change one, set it after memory.restore()"
)
_IS_UNEXPLAINED = (
    "{}. Neither the script nor its arguments have changed, so check that this is meant"
)
_CONVERTED = "{}, so the count of {} is multiplied by {:.4g}"
_OTHER_EPOCH = "an epoch has another number of steps"
_OTHER_RANKS = "accelerate steps a scheduler once for each rank"
_NOT_REPLAYED = (
    "{} counts steps and cannot be replayed, and an epoch may get another number of them"
)
_PER_RANK = (
    "accelerate steps {} once for each rank, and {}. Write each length of its schedule as a number "
    "of steps times accelerator.num_processes"
)
_NOT_RECORDED = (
    "accelerate steps {} once for each rank, and the checkpoint has not recorded its schedule. Run "
    "the job on its earlier number of ranks until it has stored a new checkpoint"
)
_NO_FORMULA = (
    "accelerate steps {} once for each rank, and its later rates cannot be computed. That needs the "
    "optimizer's only scheduler to have a formula for each count, as a LambdaLR does"
)


class ScheduleRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint has for the next script. This is a stored format."""

    settings: SettingsRecord
    # This is None unless an inner loop of `memory.epochs()` has made the steps with a loader.
    position: EpochPosition | None = None
    # A checksum of the script, its arguments and its number of ranks, and the end of its loop.
    command: int | None = None
    stop: int | None = None
    # These are of the schedulers that accelerate steps once for each rank.
    per_rank: dict[str, RankSchedule] = {}


class BatchAdaptation:
    """What a trainer's adapter has done about another global batch. This base class does nothing."""

    def steps_ratio(self) -> float:
        """Return by what the number of steps in an epoch has grown."""
        return 1.0

    def has_adapted_accumulation(self) -> bool:
        """Return whether the adapter has changed the accumulation, to keep that number."""
        return False


class ScheduleResume:
    """One rank's learning rates, from the script's setup to the first steps after a resume."""

    def __init__(self, agent: AgentClient, options: Options, sizes: Sizes, world_size: int) -> None:
        self._agent = agent
        self._options = options
        self._sizes = sizes
        self._world_size = world_size
        self.edits = SettingEdits(optimization_in)
        self._restored = RestoredRates(())
        self.epochs = EpochLength()
        # These are as in ScheduleRecord.
        self._command = 0
        self._stop: int | None = None
        # This stays None under a trainer.
        self._script: ScriptState | None = None
        # The job may resize, and the script shows no sign that it would keep its global batch.
        self._may_change_batch = False
        # Whether the resume has applied an edit.
        self.is_edited = False
        # What each scheduler that steps within the epochs has added to its count in a step.
        self._increments: dict[str, int] = {}
        self._saved: EpochPosition | None = None
        self._ratios: dict[str, float] | None = None
        self._why_wrong = ""
        # During a resize, these are the checkpoint's `per_rank`, and why one does not fit.
        self._per_rank: dict[str, RankSchedule] = {}
        self._why_not_resizable = ""
        # The script seems to multiply the lengths of those schedules by the number of ranks.
        self._follows_ranks: bool | None = None
        self._counts_epochs = False
        self._rates: list[float] = []
        self._line = ""
        self._warns_of_edits = False
        self._is_measured = False
        self._hook = contextlib.ExitStack()

    # ---- beginning and saving

    def adopt(self, objects: Objects) -> None:
        """Take the passed objects, before they are loaded."""
        self.edits.adopt(objects.by_name)

    def note_restored(self) -> None:
        """Call this after `restore()` has loaded the passed objects."""
        objects = optimization_in(self.edits.passed).values()
        self._restored = RestoredRates(it for it in objects if isinstance(it, Optimizer))

    def begin(self, bounds: Bounds, *, is_beyond_start: bool) -> None:
        """Call this at the loop, before `adopt`. It may start later than the training once did."""
        self._stop = bounds.stop
        self._counts_epochs = bounds.epochs is not None
        words = repr((redacted_words(sys.argv), bounds.stop, self._world_size))
        self._command = xxhash.xxh3_64_intdigest(words.encode())
        # A script that has loaded nothing may count from 0 or from 1.
        if not self.edits.has_objects and (is_beyond_start or bounds.start > 1):
            self.edits.note_loaded_at(bounds.start)

    def follow_script(self, script: ScriptState, *, was_restored: bool) -> None:
        """After `begin`, also follow the optimizers and schedulers that the script has not passed."""
        self._script = script
        self._may_change_batch = self._options.resizable and not divides_by_ranks(script.source)
        self.edits.follow(script.optimization, may_be_positioned=was_restored)

    def command(self, script: ScriptState | None) -> int:
        """After `begin`, return the checksum for a ScheduleRecord."""
        return self._command ^ (0 if script is None else script.checksum)

    def record(self) -> ScheduleRecord:
        """Return the record for a save. Keep the job's size if another would end the training."""
        if self._may_change_batch and (why := self._why_size_is_fixed()):
            self._sizes.keep_size(why)
        per_rank = {
            name: rank_schedules.record_schedule(it, self._world_size, self._steps_left())
            for name, it in self._stepped_per_rank().items()
        }
        if self._options.resizable and (why := self._why_ranks_are_fixed(per_rank)):
            self._sizes.keep_size(why)
        return ScheduleRecord(
            settings=self.edits.record(),
            position=self.epochs.position,
            command=self.command(self._script),
            stop=self._stop,
            per_rank=per_rank,
        )

    def _stepped_per_rank(self) -> dict[str, Any]:
        """Return the schedulers that accelerate steps once for each rank, by their names in `edits`."""
        wrapped = rank_schedules.stepped_per_rank(self.edits.passed_and_found())
        schedulers = self.edits.schedulers().items() if wrapped else ()
        return {name: it for name, it in schedulers if any(it is each for each in wrapped.values())}

    def _steps_left(self) -> int:
        """Return at least the number of steps that the loop has yet to make."""
        position = self.epochs.position
        if self._stop is not None and position is not None and position.length is not None:
            batches = self._stop * position.length - position.batches
            return max(math.ceil(batches / (position.accumulation or 1)), 1)
        has_steps = self._stop is not None and not self._counts_epochs
        return self._stop if self._stop and has_steps else rank_schedules.STEPS_UNKNOWN

    def _why_ranks_are_fixed(self, per_rank: dict[str, RankSchedule]) -> str:
        """Say why a resize would probably be refused, or return "". Only the resize can prove it."""
        for name, schedule in per_rank.items():
            if not schedule.rates or (schedule.count and self.edits.unconvertible([name])):
                return _NO_FORMULA.format(name)
            if self._follows_ranks is None:
                self._follows_ranks = bool(
                    self._script and lengths_follow_ranks(self._script.source)
                )
            if not (schedule.is_constant or self._follows_ranks):
                return _PER_RANK.format(name, "the script does not seem to allow for that")
        return ""

    # ---- resuming

    def undo_late_schedulers(self, saved: ScheduleRecord | None) -> None:
        """After `follow_script`, undo the first step of each new scheduler that the checkpoint has."""
        paths = () if saved is None else saved.settings.found
        for name, (optimizer, scheduler) in self.edits.built_after_load().items():
            if any(path.startswith(f"{name}.") for path in paths):
                self._restored.undo(optimizer, scheduler)

    def complete_load(self, saved: ScheduleRecord | None, overrides: Collection[Setting]) -> None:
        """Call this after the final load. `saved` is None for a checkpoint of release 0.8."""
        self.edits.complete_load(saved.settings if saved else None, overrides)
        position = self.epochs.position
        if saved is not None and saved.position is not None:
            self.epochs.position = saved.position
        elif position is not None and position.width:
            # The loop has derived this from a checkpoint of release 0.9.
            accumulation = self._sizes.increments.global_batch // position.width
            self.epochs.position = msgspec.structs.replace(position, accumulation=accumulation)

    def apply_edits(
        self,
        saved: ScheduleRecord | None,
        plan: ResumePlan,
        adaptation: BatchAdaptation,
        ranks_ratio: float,
    ) -> None:
        """Then call this if the plan applies edits. It raises if one cannot apply.

        `ranks_ratio` is the former number of ranks divided by the present one.
        """
        stop_ratio = self._stop / saved.stop if saved and saved.stop and self._stop else 1.0

        def choose_length(length: Length) -> float:
            if not adaptation.has_adapted_accumulation():
                return length.built
            if not plan.are_edits_meant:
                return length.loaded
            return adapted_length(length, ranks_ratio, stop_ratio)

        self._rates = self.edits.rates()
        if ranks_ratio != 1:
            self._expect_per_rank(saved.per_rank if saved else {})
        if names := self.edits.describe_unknown():
            self._agent.warn(_UNKNOWN.format(names))
        try:
            self._line = self.edits.apply(
                may_have_new_function=plan.may_have_other_schedule,
                choose_length=choose_length,
                converted=self._per_rank,
            )
        except StateMismatch as error:
            raise self._sizes.mismatch(str(error)) from None
        self.is_edited = bool(self._line)
        self._warns_of_edits = plan.warns_of_edits
        self._saved = self.epochs.position
        self._increments = self._stepping()
        ratio = adaptation.steps_ratio()
        self._advance(Ratios(ratio, ratio))
        if self._saved is None:
            self._conclude()
            self._log_counts()
            return
        self.epochs.expect(may_be_edited=plan.may_have_other_schedule)
        hook = untraced(lambda *_: self._before_optimizer_step())
        self._hook.enter_context(register_optimizer_step_pre_hook(hook))

    @property
    def has_other_rate(self) -> bool:
        """Whether the edits have changed a learning rate."""
        return self.is_edited and self._rates != self.edits.rates()

    def _expect_per_rank(self, saved: dict[str, RankSchedule]) -> None:
        for name, scheduler in self._stepped_per_rank().items():
            if name not in saved:
                raise self._sizes.refusal(_NOT_RECORDED.format(name))
            if not saved[name].rates or self.edits.unconvertible([name]):
                raise self._sizes.refusal(_NO_FORMULA.format(name))
            self._per_rank[name] = saved[name]
            self._sizes.increments.note_converted(scheduler, saved[name].ranks, self._world_size)

    def _ratio_per_rank(self, name: str, steps_ratio: float) -> float:
        """Return the factor for a count that grows by the number of ranks, or note why there is none.

        The schedule may continue at the same sample, or at the same step if its length is in steps.
        """
        saved, scheduler = self._per_rank[name], self._stepped_per_rank()[name]
        of_ranks = self._world_size / saved.ranks
        why = ""
        for ratio in (steps_ratio, 1.0):
            why = rank_schedules.why_different(
                saved, scheduler, ratio * of_ranks, is_rounded=ratio != 1
            )
            if not why:
                return ratio * of_ranks
        self._why_not_resizable = _PER_RANK.format(name, why)
        return 1.0

    def _stepping(self) -> dict[str, int]:
        """Return the increments of the schedulers that step more often than once in an epoch."""
        position = self.epochs.position
        epochs = 0 if position is None else position.epochs + 1
        counts = self.edits.counts().items()
        increments = self._sizes.increments.steady
        return {
            name: increments[name]
            for name, count in counts
            if name in increments and count > epochs
        }

    # ---- the script's loop

    @property
    def is_provisional(self) -> bool:
        """Whether the steps so far may have used a wrong count, so that none of them may be saved."""
        if self._saved is None:
            return False
        return bool(self._increments or self._own_counter(self._saved))

    def note_batch(self, index: int, *, is_kept: bool) -> None:
        self._is_measured = False
        # An unedited schedule suggests that the accumulation makes up for the other batches.
        if self.epochs.note_batch(index, is_kept=is_kept) and self.edits.has_edited_schedule:
            self._advance(self.epochs.ratios)

    def note_step(self) -> None:
        self.epochs.note_step()
        if self._saved is not None and self.epochs.saved is None:
            self.close()
            self._conclude()
            self._log_counts()
            self._saved = None

    def _why_size_is_fixed(self) -> str:
        """Say why the training could not go on if an epoch had another number of steps, or ""."""
        if (position := self.epochs.position) is None:
            return ""
        if counter := self._own_counter(position):
            return _OWN_COUNTER.format(counter, "would have")
        names = self.edits.unconvertible(self._stepping())
        return _NOT_REPLAYED.format(names[0]) if names else ""

    def _own_counter(self, position: EpochPosition) -> str:
        names = [] if self._script is None else self._script.counters_of_rate(position.epochs)
        return next(iter(names), "")

    def close(self) -> None:
        self._hook.close()

    def _before_optimizer_step(self) -> None:
        if not self._is_measured and self.epochs.saved is not None:
            self._is_measured = True
            if not self.epochs.measure(is_schedule_edited=self.edits.has_edited_schedule):
                return
            ratios = self.epochs.ratios
            self._advance(ratios)
            assert self._saved is not None
            if ratios.steps != 1 and (counter := self._own_counter(self._saved)):
                self._why_wrong = _OWN_COUNTER.format(counter, "has")
        # The script may catch the error, so each step raises it again.
        self._conclude()

    def _advance(self, ratios: Ratios) -> None:
        accumulation = self._saved.accumulation if self._saved else None
        by_name = {
            name: ratios.batches if increment == accumulation != 1 else ratios.steps
            for name, increment in self._increments.items()
        }
        self._why_not_resizable = ""
        by_name |= {it: self._ratio_per_rank(it, ratios.steps) for it in self._per_rank}
        # A scheduler that an earlier estimate has converted must be put back.
        by_name = {
            name: it for name, it in by_name.items() if it != 1 or name in (self._ratios or ())
        }
        if by_name == self._ratios:
            return
        self._ratios = by_name
        before = self.edits.counts()
        try:
            self.edits.advance(by_name)
            self._why_wrong = ""
        except StateMismatch as error:
            self._why_wrong = str(error)
        for name, count in self.edits.counts().items():
            self._sizes.increments.note_moved(self.edits.schedulers()[name], count - before[name])

    def _conclude(self) -> None:
        """Raise if the schedule cannot be converted. Otherwise log the edits, once."""
        if self._why_not_resizable:
            raise self._sizes.refusal(self._why_not_resizable)
        if self._why_wrong:
            raise self._sizes.mismatch(self._why_wrong)
        line, self._line = self._line, ""
        if not line:
            return
        pairs = zip(self._rates, self.edits.rates(), strict=False)
        if changed := [f"{new:.6g} instead of {old:.6g}" for old, new in pairs if old != new]:
            line += f". The learning rate is {', '.join(changed)}"
        if self._warns_of_edits:
            self._agent.warn(_IS_UNEXPLAINED.format(line))
        else:
            self._agent.tell(LogOnce(line))

    def _log_counts(self) -> None:
        for name, ratio in (self._ratios or {}).items():
            if ratio != 1:
                cause = _OTHER_RANKS if name in self._per_rank else _OTHER_EPOCH
                self._agent.tell(LogOnce(_CONVERTED.format(cause, name, ratio)))

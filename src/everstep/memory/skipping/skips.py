"""Remembers which data one rank skips, and tells its agent which data the current step uses.

Suppose that step 40 fails twice on the same batch, and the script has passed `max_skips`. The
agents then decide to skip that batch, and the restarted workers must leave it out. This needs two
things from each rank:

- Before a failure, the rank shows its agent where in the data the step is, since a process that
  has crashed can no longer say so.
- After a restart, the rank drops the batches that the agents have named, and records them in each
  later checkpoint.

A skip names its data as a range of positions in each training loader, which is a `Hole`. Each
loader has a `Feed` (feed.py), which counts those positions and drops the batches in such a range.
"""

from collections.abc import Iterator, Mapping

import msgspec
import torch
from msgspec.structs import replace

from everstep.core.memory import messages
from everstep.core.memory.bad_data import BadData
from everstep.core.memory.choice import Choice
from everstep.core.memory.skips import NO_RANK, Activity, Hole, Skip, StepData, describe_samples
from everstep.errors import CannotTrain, ConfigError
from everstep.memory.errors import directory_error
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.options import Options
from everstep.memory.skipping.feed import Cursor, Feed
from everstep.monitor.progress_file import ProgressFile

# An entry of `skipped` has at most this many of a rank's samples. A rollback may skip millions.
INDICES_MAX = 4096

_NO_RESTARTS = (
    "max_skips needs restarts, since only a repetition shows whether data is at fault. Pass "
    "--max-restarts to `everstep run`"
)
_NO_LOADER = (
    "max_skips needs batches from memory.enumerate() or memory.iter(). For a function or a method, "
    'write batches = memory.iter((next_batch() for _ in itertools.count()), seek="none") before the '
    "loop, and pass its state with the objects"
)
_USED_UP = (
    "{}, and max_skips={} is used up. Repair the data or raise max_skips, and start the job again"
)
_NO_STEP_SIZE = (
    "--skip-steps cannot be used with step {:,}, since {}. Run `everstep rollback` again, with "
    "another step or without --skip-steps"
)
_NOT_READ = (
    "the batches come neither from memory.enumerate(), memory.iter(), nor a trainer's only loader"
)
_NOT_DERIVED = (
    "an earlier release has saved it, and its counts of batches and steps do not show how many "
    "batches a step has"
)
_TRANSIENT = (
    "the weights have stayed finite when the steps up to {:,} were repeated, so nothing is skipped. "
    "The fault was transient, and a GPU may be faulty"
)


class _Entry(msgspec.Struct):
    """A skip, with the samples that this rank has dropped for it. This is a stored format."""

    skip: Skip
    own_indices: tuple[int, ...] = ()


class SavedSkips(msgspec.Struct, frozen=True):
    """The skips that have led to a checkpoint, and its feeds by name. This is a stored format."""

    entries: tuple[_Entry, ...] = ()
    cursors: dict[str, Cursor] = {}


def check_max_skips(options: Options, agent: AgentClient, node: messages.NodeInfo) -> None:
    """Raise ConfigError if `max_skips` could never have an effect."""
    if options.max_skips and not node.allows_restarts:
        agent.tell(messages.ConfigErrorRaised())
        raise ConfigError(_NO_RESTARTS)


class Skips:
    """Use this on the training thread. Call `load` before any loader opens."""

    def __init__(
        self,
        agent: AgentClient,
        progress: ProgressFile,
        options: Options,
        choice: Choice,
        rank: int,
    ) -> None:
        self._agent = agent
        self._progress = progress
        self._options = options
        self._choice = choice
        self._rank = rank
        self.max_skips = options.max_skips
        # What the agents know, as far as it holds for this attempt.
        self.known: BadData = choice.history.bad_data
        self._feeds: dict[str, Feed] = {}
        # A skip is pending until a step has succeeded after it, since it may still be withdrawn.
        # The current step has dropped batches for some of the pending ones.
        self._made: list[_Entry] = []
        self._pending: list[_Entry] = []
        self._dropped: list[_Entry] = []
        # `everstep rollback` has asked to skip this many steps, which have no holes yet.
        self._rollback_steps = choice.skip_steps
        # A release before 0.10 has saved the checkpoint, so `adopt_former` must follow.
        self.lacks_cursors = False
        # The number of complete steps, and the loop's own numbers.
        self._step = 0
        self._iteration: tuple[int, ...] = ()
        # A failure now may be due to the step's data. An optimizer step ends that.
        self.is_in_step = False
        self._has_shown_data = False
        # If the weights stay finite up to this step, their earlier NaN was transient.
        self._nan_step = 0

    # ---- beginning

    def load(self, saved: SavedSkips | None, step: int) -> None:
        """Take a checkpoint's skips, and those that the agents have proven since."""
        choice = self._choice
        self._step = step
        self.lacks_cursors = choice.checkpoint is not None and saved is None
        saved = saved or SavedSkips()
        self._made = list(saved.entries)
        for name, cursor in saved.cursors.items():
            self.feed(name).restore(cursor)
        is_rolled_back = choice.history.rollback_generation == choice.generation
        # The script may have resumed by itself, and its loaders then count from elsewhere.
        has_lost_checkpoints = choice.checkpoint is None and choice.has_saved
        if is_rolled_back or has_lost_checkpoints:
            self.known = self.known.forgotten(choice.generation)
        holes = {it.skip.holes for it in self._made}
        self.known = self.known.resumed_at(step, holes, choice.generation)
        self._pending = [_Entry(it.as_skip()) for it in self.known.proven]
        if self._rollback_steps and not self.lacks_cursors:
            self._add_rollback_skip(_NOT_READ)

    def adopt_former(self, cursors: Mapping[str, Cursor]) -> None:
        """Before the loaders seek, take what was derived from an earlier release's checkpoint."""
        self.lacks_cursors = False
        for name, cursor in cursors.items():
            self.feed(name).restore(cursor)
        if self._rollback_steps:
            self._add_rollback_skip(_NOT_DERIVED if cursors else _NOT_READ)

    def _add_rollback_skip(self, why_not: str) -> None:
        steps, self._rollback_steps = self._rollback_steps, 0
        holes = tuple(filter(None, (it.hole(steps=steps) for it in self._feeds.values())))
        # A later stage of a pipeline may have no loader.
        if not holes and (self._feeds or self._rank == 0):
            why = _NO_STEP_SIZE.format(self._step, why_not)
            raise directory_error(self._agent, self._options, why)
        skip = Skip(step=self._step + 1, steps=steps, why="everstep rollback", holes=holes)
        self._made.append(_Entry(skip))
        self._agent.tell(messages.LogOnce(skip.describe()))

    def refuse(self, why: str) -> None:
        """Raise ConfigError if data is to be skipped, which is impossible for this reason."""
        if self._choice.skip_steps:
            raise directory_error(self._agent, self._options, _NO_STEP_SIZE.format(self._step, why))
        if self.max_skips:
            self._agent.tell(messages.ConfigErrorRaised())
            raise ConfigError(f"max_skips cannot be used, since {why}. Remove that argument")

    def forget(self) -> None:
        """Forget everything, since the script has resumed by itself."""
        self.known = self.known.forgotten(self._choice.generation)
        self._made = []
        self._pending = []
        self.lacks_cursors = False

    def start(self, step: int) -> None:
        """Call this when the training starts or has resumed. Raises CannotTrain past the limit."""
        self._step = step
        self._tell_agent()
        known = self.known
        if self.max_skips and known.has_unexplained_nan and step < known.checked_until:
            self._nan_step = known.checked_until
        count = sum(it.skip.rank != NO_RANK for it in self._made) + len(known.proven)
        if known.proven and count > self.max_skips:
            self._agent.tell(messages.SkipsUsedUp())
            twice = known.proven[-1].describe_repetition()
            raise CannotTrain(_USED_UP.format(twice, self.max_skips))

    def feed(self, name: str) -> Feed:
        if name not in self._feeds:
            self._feeds[name] = Feed(name, self)
        return self._feeds[name]

    # ---- queries

    @property
    def skipped(self) -> list[Skip]:
        """The value of `MemoryCheckpointer.skipped`."""
        return [replace(it.skip, indices=it.own_indices) for it in self._made]

    @property
    def steps_in_all(self) -> int:
        """The number of steps whose data was skipped, or is to be."""
        return self._rollback_steps + sum(it.skip.steps for it in self._entries())

    @property
    def changes_next_steps(self) -> bool:
        """Whether the coming steps may have other data than at their first execution."""
        return bool(self._pending) or any(it.skip.step > self._step for it in self._made)

    @property
    def has_dropped(self) -> bool:
        """Whether batches were dropped since the last step."""
        return bool(self._dropped)

    @property
    def checks_weights(self) -> bool:
        """Whether the current step is repeated to find where the weights stop being finite."""
        return self.max_skips > 0 and self._step < self.known.checked_until

    def may_cure_nan(self, step: int) -> bool:
        """Return whether a skip may still cure weights that were found not finite at this step."""
        if not self.max_skips or self.known.has_diverged:
            return False
        is_suspect = self._has_shown_data and self._step + 1 != self.known.innocent_step
        return step > self.known.checked_until or is_suspect

    def saved(self) -> SavedSkips:
        cursors = {name: it.cursor() for name, it in self._feeds.items()}
        return SavedSkips(tuple(self._made), cursors)

    def holes_of_step(self) -> tuple[Hole, ...]:
        """Return the holes that would remove the data which the current step has read, if any."""
        holes = (it.hole() for it in self._feeds.values())
        return tuple(filter(None, holes)) if self._has_shown_data else ()

    def holes_of(self, loader: str) -> Iterator[Hole]:
        return (hole for it in self._entries() for hole in it.skip.holes if hole.loader == loader)

    def _entries(self) -> tuple[_Entry, ...]:
        return (*self._made, *self._pending)

    # ---- steps

    def enter(self, iteration: tuple[int, ...], *, is_training: bool = True) -> None:
        """Note the loop's numbers. Call this before the iteration reads its batches."""
        self._iteration = iteration
        self.is_in_step = is_training

    def show(
        self,
        activity: Activity,
        samples: tuple[int, ...] = (),
        later_steps: int = 0,
        own: Hole | None = None,
    ) -> None:
        """Show the agent which data to blame if this process fails. `own` replaces a feed's hole."""
        holes = []
        for feed in self._feeds.values():
            hole = own if own is not None and own.loader == feed.name else feed.hole(later_steps)
            if hole is not None:
                holes.append(hole)
        step = self._step + 1 + later_steps
        self._has_shown_data = True
        self._progress.show(StepData(self._iteration, activity, step, tuple(holes), samples))

    def show_stream(self) -> None:
        self._progress.show(StepData(self._iteration, Activity.READING_STREAM, self._step + 1))

    def show_no_data(self) -> None:
        self._has_shown_data = False
        self._progress.show(StepData(self._iteration))

    def leave_step(self) -> None:
        """Blame no data until the next call of `enter`."""
        self.is_in_step = False
        self.show_no_data()

    def wait_for_kernels(self) -> None:
        """Raise the error of a kernel now, while the step's data can still be blamed for it."""
        if self.max_skips and self.is_in_step and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.current_stream().synchronize()

    def note_optimizer_step(self) -> None:
        """Raises ConfigError if `max_skips` can see no loader."""
        self.leave_step()
        if self.max_skips and not self._feeds and self._rank == 0:
            self._agent.tell(messages.ConfigErrorRaised())
            raise ConfigError(_NO_LOADER)

    def note_drop(self, batch: Hole, samples: tuple[int, ...]) -> bool:
        """Note a batch in a hole. Return False if that hole was forgotten since its pass began."""
        for entry in self._entries():
            if any(map(batch.overlaps, entry.skip.holes)):
                entry.own_indices += samples[: INDICES_MAX - len(entry.own_indices)]
                if entry not in self._dropped:
                    self._dropped.append(entry)
                self.show_no_data()
                return True
        return False

    def end_step(self) -> None:
        if self._dropped:
            self._confirm_drops()
        for feed in self._feeds.values():
            feed.end_step()
        self._step += 1
        if self.is_in_step:
            # A trainer also counts a step that its GradScaler has left out.
            self.leave_step()
        # A rank sees only its own weights. After one more step, the others have passed too.
        if self._step > self._nan_step > 0:
            self._report_transient_nan()

    def end_training(self) -> None:
        """Call this after the last step, once the weights have passed their check."""
        self._iteration = ()
        self.leave_step()
        self._confirm_drops()
        if self._step >= self._nan_step > 0:
            self._report_transient_nan()

    def _confirm_drops(self) -> None:
        """Record and log the skips for which the current step has dropped batches."""
        dropped, self._dropped = self._dropped, []
        for entry in dropped:
            if entry in self._pending:
                self._pending.remove(entry)
                self._made.append(entry)
                entry.skip = replace(entry.skip, step=self._step + 1)
                self._tell_agent(is_last_new=True)
            if samples := describe_samples(entry.own_indices):
                text = (
                    f"at step {entry.skip.step:,}, rank {self._rank} has skipped samples {samples}"
                )
                self._agent.tell(messages.LogOnce(text))

    def _report_transient_nan(self) -> None:
        self._agent.warn(_TRANSIENT.format(self._nan_step))
        self._nan_step = 0

    def _tell_agent(self, *, is_last_new: bool = False) -> None:
        skips = tuple(it.skip for it in self._made)
        self._agent.tell(messages.NoteSkips(skips, is_last_new))

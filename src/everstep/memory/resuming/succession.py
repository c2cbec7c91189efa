"""Decides whether a new job continues the directory's training, and protects where it has begun.

It does not if it is another experiment (experiment.py), or if the user has chosen a checkpoint of
the script's own. A checkpoint that `everstep rollback` has chosen is continued in any case.
"""

import contextlib
import math
import shlex
import time

import msgspec

from everstep.core.memory.choice import Choice, ResumeAction
from everstep.core.memory.messages import LogOnce
from everstep.core.memory.parts import CheckpointKind
from everstep.core.url_logins import without_login
from everstep.memory.errors import directory_error, failing_with_peers, using_directory
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers
from everstep.memory.options import Options
from everstep.memory.resuming.experiment import Experiment
from everstep.state.objects import Objects
from everstep.storage.names import Mark, parse_folder_name
from everstep.storage.pruning import STARTS_KEPT, keep_start

# A killed job may have trained on for `write_every_s`, and while its next write was under way.
WRITE_S_MAX = 1800.0

_OTHER_EXPERIMENT = (
    "it has another experiment, since {}. Nothing was overwritten. Pass another directory for a new "
    "training. To continue this one anyway, run `everstep rollback {}` and start the job again. If "
    'all jobs of a training pass experiment="NAME" to their checkpointer, that name alone decides'
)
_NEXT_TRIAL = "its last job has diverged, and this one changes more than the learning rate"
_KEEPS_FINAL = "{} is never deleted, since it is the end of a finished training"
_KEEPS_START = (
    "{} is kept, since this job continues it with other arguments and settings. The newest {} such "
    "checkpoints stay"
)


class SuccessionRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint tells the next job of its own. This is a stored format."""

    job: str
    # Only rank 0 has this.
    experiment: Experiment | None
    # The job cannot have written a checkpoint of its own whose loop starts later than this.
    reach: int
    # The script's own checkpoints up to this start have been passed over before.
    passed_over: int


class Succession:
    """One rank's part in that. All ranks call the methods together."""

    def __init__(self, agent: AgentClient, peers: Peers, options: Options, choice: Choice) -> None:
        self._agent = agent
        self._peers = peers
        self._options = options
        self._choice = choice
        self._experiment: Experiment | None = None
        # The checkpoint's record. Releases before 0.10 have stored none.
        self._saved: SuccessionRecord | None = None
        self._passed_over = 0
        # A trainer's adapter makes this False if it has kept the trainer from loading any weights.
        self.has_weights = True
        # When this process has first saved, and at which number of its loop.
        self._first_save: tuple[float, int] | None = None

    def begin(self, saved: SuccessionRecord | None) -> None:
        """Call this before anything is loaded."""
        self._saved = saved
        self._passed_over = 0 if saved is None else saved.passed_over
        if saved is not None and saved.job == self._choice.history.job:
            self._experiment = saved.experiment
        elif self._options.directory and self._peers.rank == 0:
            self._experiment = Experiment.of_this_job(
                self._peers.world_size, self._options.experiment
            )

    @property
    def is_open(self) -> bool:
        """Whether this job has loaded another job's checkpoint, which no rollback has chosen."""
        choice = self._choice
        is_new = choice.action is ResumeAction.LOAD and not choice.history.rollback_generation
        return is_new and not self._is_of_this_job and not choice.reached

    @property
    def _is_of_this_job(self) -> bool:
        return self._saved is not None and self._saved.job == self._choice.history.job

    # ---- another experiment

    def note_weights(self, objects: Objects) -> None:
        """Take the objects as the script has set them up, before any load."""
        if self._experiment is not None and self.has_weights and not self._is_of_this_job:
            self._experiment = self._experiment.with_weights(objects)

    def check_experiment(self) -> None:
        """Before any load, raise ConfigError if the checkpoint is another experiment's."""
        if self.is_open:
            own, saved = self._experiment, self._saved and self._saved.experiment
            self._refuse_if_any(own.why_other_than(saved) if own and saved else "")

    def check_trial(self, *, has_other_rate: bool) -> None:
        """After the edits, raise ConfigError if a sweep's next trial has found a diverged one."""
        if self.is_open and self._choice.follows_divergence:
            own, saved = self._experiment, self._saved and self._saved.experiment
            is_trial = has_other_rate and own and saved and own.is_next_trial(saved)
            self._refuse_if_any(_NEXT_TRIAL if is_trial else "")

    def _refuse_if_any(self, why: str) -> None:
        with failing_with_peers():
            why = self._peers.all_reduce(why, max)
        if why:
            path = without_login(f"{self._options.directory}/{self._choice.folder}")
            text = _OTHER_EXPERIMENT.format(why, shlex.quote(path))
            error = directory_error(self._agent, self._options, text)
            # All agents must know that nothing has failed before any rank exits.
            with contextlib.suppress(OSError):
                self._peers.barrier()
            raise error

    def protect_start(self, *, is_edited: bool) -> None:
        """Before the first save, keep the loaded checkpoint if the user may want it back."""
        choice, own = self._choice, self._experiment
        if own is None or not choice.folder or self._is_of_this_job:
            return
        stored = parse_folder_name(choice.folder)
        if stored is None:
            # No job deletes a folder that the user has renamed.
            return
        saved = None if self._saved is None else self._saved.experiment
        has_other_arguments = saved is None or saved.arguments != own.arguments
        with using_directory(self._options.directory) as directory:
            if stored.kind is CheckpointKind.FINAL and choice.is_stage_complete:
                directory.storage.create_if_missing(Mark.KEPT.of(choice.folder))
                self._agent.tell(LogOnce(_KEEPS_FINAL.format(choice.folder)))
            elif is_edited and has_other_arguments and stored.world_size == own.world_size:
                keep_start(directory, choice.folder)
                self._agent.tell(LogOnce(_KEEPS_START.format(choice.folder, STARTS_KEPT)))

    # ---- the script's own checkpoint

    def is_out_of_reach(self, start: int) -> bool:
        """Return whether the script's own resume at `start` must come from another training."""
        is_beyond = self.is_open and self._saved is not None and start > self._saved.reach
        self._passed_over = max(self._passed_over, start)
        if not is_beyond:
            return False
        # An earlier job may have carried out a rollback to this checkpoint, and stored nothing.
        with using_directory(self._options.directory) as directory:
            return Mark.KEPT.of(self._choice.folder) not in directory.storage.names()

    def note_abandoned(self, start: int) -> None:
        """Note that the user has gone back from the script's own checkpoints up to this start."""
        self._passed_over = max(self._passed_over, start)

    def record(self, loop_number: int, *, is_last: bool) -> SuccessionRecord:
        """Return the record for a save. After one that `is_last`, the job makes no step."""
        now = time.monotonic()
        self._first_save = self._first_save or (now, loop_number)
        began_at, first_number = self._first_save
        # A script may save its own checkpoint within an epoch, and resume at the next one.
        reach = loop_number + 1
        if not is_last:
            numbers_per_s = (loop_number - first_number + 1) / max(now - began_at, 1e-3)
            reach += math.ceil(numbers_per_s * min(self._options.write_every_s + WRITE_S_MAX, 1e9))
        return SuccessionRecord(
            job=self._choice.history.job,
            experiment=self._experiment,
            reach=max(reach, self._passed_over),
            passed_over=self._passed_over,
        )

"""Changes a Checkpointer's folder for `everstep rollback`, so the job resumes at an earlier step.

The job may be saving meanwhile, and some of its groups may be out of reach. So the order matters:

1. The chosen checkpoint gets a `rollback.json`. From then on no job deletes it.
2. The rollback takes the folder over, as a new job would (ownership.py). Whatever the job saves
   after that goes into a subfolder, from which no job resumes automatically.
3. The later checkpoints move into `set-aside-N`, which is a folder of checkpoints like any other.

A rollback to a checkpoint in `set-aside-N` undoes an earlier one. It first moves that folder's
checkpoints back, in place of those that the job has saved since.

The folder belongs to the history that has *claimed* it last, with a marker file. A save first
announces itself with an *Intent* file. It then writes the data, a *Proof* file with its checksums,
and torch's index (METADATA), which makes it complete. Finally it deletes the Intent.

An interrupted rollback loses nothing, and the same command completes it.
"""

import contextlib
import itertools
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import msgspec

from everstep.errors import ConfigError
from everstep.replica_groups.checkpoints import files
from everstep.replica_groups.checkpoints.files import METADATA, Damaged, Rollback
from everstep.replica_groups.checkpoints.ownership import (
    Ownership,
    claimants_among,
    has_lost_to_another_job,
    new_rollback_history,
    possible_successors,
    subfolder_of,
    subfolders_among,
)
from everstep.replica_groups.checkpoints.reading import Checkpoint, Standing, best_of
from everstep.replica_groups.engine.reductions.sample_sources import SkippedData
from everstep.storage.file_system import RETRY_S, Storage, StorageFailed

# An object store copies this many files at once. A checkpoint has one for each rank of a group.
COPIES_MAX = 32
# A job that starts during a rollback takes the folder back. The rollback tries this often.
TRIES_MAX = 3
# An error names at most this many of the steps that have a checkpoint.
_STEPS_SHOWN_MAX = 10
# The states of a DistributedSampler and of a ShardedLoader have these keys, in every release.
_KEYS_OF_SOURCES = (("cursor", "seed", "holes"), ("next", "begun", "readers"))

log = logging.getLogger("everstep")


class CheckpointFolder:
    """A job's checkpoints, as `everstep rollback` sees them. Every method may raise ConfigError."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self.url = storage.url

    @classmethod
    def open(cls, url: str) -> CheckpointFolder:
        storage = Storage(url, RETRY_S).open()
        try:
            storage.list_without_making()
        except StorageFailed as error:
            raise ConfigError(
                f"{error}. Run this on a machine that sees the job's checkpoints, or give their "
                "path on this one with --folder"
            ) from error
        return cls(storage)

    def was_claimed_by(self, history: str) -> bool:
        return files.digest_of(history.encode()) in claimants_among(self._storage.list())

    @property
    def is_subfolder(self) -> bool:
        """Whether this is a `job-HISTORY` subfolder of another job's folder (ownership.py)."""
        return bool(subfolders_among([self.url.rpartition("/")[2]]))

    def subfolder_used_by(self, history: str) -> str | None:
        """Return the URL of this history's subfolder, if another job has made it save there."""
        digest = files.digest_of(history.encode())
        if self.url.endswith(f"/{subfolder_of(digest)}"):
            return self.url
        if has_lost_to_another_job(digest, self._storage.list()):
            return self._storage.url_of(subfolder_of(digest))
        return None

    def subfolders_of_jobs(self) -> list[str]:
        """Return the URLs of the subfolders from which a starting job might resume."""
        return [self._storage.url_of(name) for name in possible_successors(self._storage)]

    def roll_back(
        self, step: int, skip_steps: int, say: Callable[[str], None], set_aside_in: str = ""
    ) -> tuple[str, int] | None:
        """Make the checkpoint of `step` the newest. `say` gets a line for each one that moves.

        `set_aside_in` is its subfolder, if a rollback has moved it. Return the name and the
        `--skip-steps` of the checkpoint that was in use, or None if those stay the same.
        """
        storage = self._storage
        chosen = self._usable_checkpoint(step, set_aside_in)
        if skip_steps and not _has_position_in_data(chosen):
            raise ConfigError(
                f"{chosen.url} has no es.DistributedSampler or es.ShardedLoader, and Everstep "
                "cannot skip the data of the script's own loader. Remove --skip-steps, and skip "
                "those batches in the script"
            )
        former = self._in_use()
        storage.delete(f"{chosen.folder}/{files.SKIPPED_DATA}")
        rollback = Rollback(files.VERSION, chosen.index_digest, skip_steps)
        storage.put(f"{chosen.folder}/{files.ROLLBACK}", msgspec.json.encode(rollback))
        # This has the new folder of each step that is set aside.
        moved: dict[int, str] = {}
        if set_aside_in:
            Ownership(storage, new_rollback_history(), is_first_rank=True).claim(is_resumed=True)
            moved = self._bring_back(step, set_aside_in, say)
        # The job may have been deleting it at that moment.
        self._usable_checkpoint(step)
        for _ in range(TRIES_MAX):
            ownership = Ownership(storage, new_rollback_history(), is_first_rank=True)
            ownership.claim(is_resumed=True)
            moved = self._set_aside_after(step, say) | moved
            if claimants_among(storage.list())[-1:] == [ownership.history]:
                if former is None or (former == (step, skip_steps) and step not in moved):
                    return None
                former_step, former_skip_steps = former
                return moved.get(former_step, str(former_step)), former_skip_steps
        raise ConfigError(
            f"a job keeps starting from {self.url}, so the rollback is not complete. Stop that "
            "job, and repeat this command"
        )

    def _in_use(self) -> tuple[int, int] | None:
        """Return the step from which a job would resume, and the steps whose data it would skip."""
        step = best_of(self._standings())
        if step is None:
            return None
        rollback = Checkpoint.at(self._storage, "", step).rollback
        return step, rollback.skip_steps if rollback else 0

    def _standings(self) -> Iterator[tuple[int, Standing]]:
        for step in files.steps_among(self._storage.list()):
            checkpoint = Checkpoint.at(self._storage, "", step)
            # A job would not resume from a damaged checkpoint either.
            with contextlib.suppress(Damaged):
                if checkpoint.is_complete:
                    checkpoint.check_sizes()
                    yield step, checkpoint.standing

    def _bring_back(self, step: int, subfolder: str, say: Callable[[str], None]) -> dict[int, str]:
        """Move the subfolder's steps up to `step` back. Return what was set aside in their place."""
        storage = self._storage
        returning = sorted(it for it in files.steps_among(storage.list(subfolder)) if it <= step)
        # The trainings have parted at the checkpoint that the earlier rollback has chosen.
        earlier = (it for it in files.steps_among(storage.list()) if it < returning[0])
        chosen = (it for it in earlier if files.ROLLBACK in storage.list(files.step_folder("", it)))
        moved = self._set_aside_after(next(chosen, returning[0] - 1), say)
        for each in returning:
            self._move(Checkpoint.at(storage, subfolder, each), files.step_folder("", each))
            say(f"step {each} is moved back from {storage.url_of(subfolder)}")
        return moved

    def _usable_checkpoint(self, step: int, subfolder: str = "") -> Checkpoint:
        checkpoint = Checkpoint.at(self._storage, subfolder, step)
        if not checkpoint.is_complete:
            url = self._storage.url_of(subfolder) if subfolder else self.url
            raise ConfigError(f"{url} has no checkpoint of step {step}. {self._others(step)}")
        try:
            checkpoint.check_sizes()
            # Reading terabytes is slow, so verify the data only if a job has found it damaged.
            if checkpoint.is_noted_as_damaged:
                checkpoint.check(on_read=lambda _: None)
        except Damaged as damage:
            raise ConfigError(
                f"{checkpoint.url} is damaged: {damage}. {self._others(step)}"
            ) from None
        return checkpoint

    def _others(self, step: int) -> str:
        """Return a sentence that names the checkpoints around this step."""
        others = set(files.steps_among(self._storage.list())) - {step}
        nearest_first = sorted(others, key=lambda other: abs(other - step))
        complete = (it for it in nearest_first if Checkpoint.at(self._storage, "", it).is_complete)
        shown = sorted(itertools.islice(complete, _STEPS_SHOWN_MAX))
        if not shown:
            return (
                "It has no other checkpoints either: --folder takes the directory that "
                "es.Checkpointer was given"
            )
        return f"The nearest checkpoints are at steps {', '.join(map(str, shown))}"

    def _set_aside_after(self, step: int, say: Callable[[str], None]) -> dict[int, str]:
        """Move the later checkpoints to a new subfolder, and return the new folder of each step."""
        storage = self._storage
        moved = {}
        names = storage.list()
        aside = next(it for n in itertools.count(1) if (it := f"set-aside-{n}") not in names)
        # The newest goes last, so that a job which starts meanwhile resumes from none in between.
        for later in sorted(it for it in files.steps_among(names) if it > step):
            checkpoint = Checkpoint.at(storage, "", later)
            # Unlike `is_complete`, this also covers a finished save that has since lost its index.
            if checkpoint.was_completed:
                new_folder = moved[later] = files.step_folder(aside, later)
                self._move(checkpoint, new_folder)
                say(f"step {later} is moved to {storage.url_of(new_folder)}")
            elif files.intents_among(checkpoint.size_by_file):
                # A save that is about to end may not notice the new owner any more. So mark
                # whatever an earlier owner saves at this step as bad.
                for history in claimants_among(names)[:-1]:
                    storage.write(
                        f"{checkpoint.folder}/{files.bad_mark_name(history)}", lambda _: None
                    )
        return moved

    def _move(self, checkpoint: Checkpoint, new_folder: str) -> None:
        """Move a checkpoint so that it is complete in one of the two places at every moment."""
        storage = self._storage
        # An unfinished save may have left files in the new folder, which prevent a rename.
        if not storage.list(new_folder) and storage.rename_folder(checkpoint.folder, new_folder):
            return

        def copy(name: str) -> None:
            storage.copy(f"{checkpoint.folder}/{name}", f"{new_folder}/{name}")

        notes = (files.ROLLBACK, files.SKIPPED_DATA, files.DAMAGE_NOTE)
        names = [
            it for it in checkpoint.size_by_file if files.is_checkpoint_file(it) or it in notes
        ]
        with ThreadPoolExecutor(COPIES_MAX) as threads:
            list(threads.map(copy, set(names) - {METADATA}))
        if checkpoint.is_complete:
            copy(METADATA)
        # Without its index and its Proofs, what remains is an unfinished save.
        for name in sorted(names, key=lambda name: (name != METADATA, not name.endswith(".json"))):
            storage.delete(f"{checkpoint.folder}/{name}")
        storage.delete_if_empty(checkpoint.folder)


def _has_position_in_data(checkpoint: Checkpoint) -> bool:
    names = checkpoint.value_names
    parts = {name.rpartition(".")[0] for name in names}
    return any(
        all(f"{part}.{key}" in names for key in keys) for part in parts for keys in _KEYS_OF_SOURCES
    )


def skip_data(
    storage: Storage,
    skip_sources: Callable[[int, int], dict[str, SkippedData]],
    subfolder: str,
    step: int,
    skip_steps: int,
    *,
    is_first_rank: bool,
) -> None:
    """Do what `--skip-steps` asks of a rank that has just loaded the checkpoint of `step`."""
    by_source = skip_sources(skip_steps, step)
    if not by_source:
        raise ConfigError(
            "`everstep rollback --skip-steps` needs an es.DistributedSampler or es.ShardedLoader "
            "that is created before the first step. Create it earlier, or roll back without that "
            "option"
        )
    if not is_first_rank:
        return
    file = f"{files.step_folder(subfolder, step)}/{files.SKIPPED_DATA}"
    lines = []
    for name, skipped in by_source.items():
        text = f"for --skip-steps {skip_steps}, {name!r} skips {skipped.summary}"
        log.warning("%s (listed in %s)", text, storage.url_of(file))
        lines += [f"# {text}", *skipped.details]
    try:
        storage.put(file, "".join(f"{line}\n" for line in lines).encode())
    except StorageFailed as error:
        log.warning("%s; the data is skipped anyway", error)

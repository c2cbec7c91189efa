"""Writes the checkpoints of Lightning's Trainer under EverstepStrategy, and finds one to resume.

Each group runs the ModelCheckpoints, and so knows the best checkpoint and can take over. These
callbacks decide what is saved, also at a signal. Only the writing and deleting is left to the main
process. A save is *refused* if the storage raises an error. Weights have *diverged* if some have
become NaN or infinite.
"""

import contextlib
import copy
import logging
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import fsspec  # type: ignore[import-untyped]

from everstep.errors import ConfigError
from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.lightning.stock import callbacks_of
from everstep.integrations.overrides import override_methods, replaced
from everstep.integrations.replica_groups.trainer import NOT_FINITE, FiniteWeights, warn_of_diverged
from everstep.integrations.replica_groups.trainer_saves import Outcome, TrainerSaves
from everstep.replica_groups.manager import Manager
from everstep.replica_groups.whole_files import replace_when_complete
from everstep.storage.damaged_files import is_damaged_zip, storage_error_in

_NO_LAST = (
    "the job stops at step %d, and no callback saves that step: set save_last=True on a "
    "ModelCheckpoint"
)

log = logging.getLogger("everstep")


class NotSaved(Exception):
    """Raised in every group to abort a ModelCheckpoint's save that the storage has refused."""


class LightningSaves(TrainerSaves):
    """One process's part in the saves of one `fit`."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        super().__init__(manager)
        self._trainer = trainer
        self.finite = FiniteWeights()
        # The step of the latest checkpoint that was written as NOT_FINITE.
        self._diverged_step: int | None = None
        # The step of each ModelCheckpoint's latest refused save, by the callback's `id()`.
        self._refused_at: dict[int, int] = {}
        # Whether a ModelCheckpoint is saving. It would count a refused file, and delete a good one.
        self._is_in_callback = False

    def note(self, outcome: Outcome) -> None:
        """Raise NotSaved if a ModelCheckpoint's save was refused."""
        if outcome is Outcome.REFUSED and self._is_in_callback:
            raise NotSaved

    def guard(self, callback: Any, share: Callable[[Outcome], object]) -> contextlib.ExitStack:
        """Keep this ModelCheckpoint's files and attributes right, until the result is closed.

        `share` passes a refusal on to the other groups, in place of an answer that they wait for.
        """
        trainer = self._trainer

        def _save_topk_checkpoint(original: Callable[..., None], *args: Any) -> None:
            self._save_with(callback, lambda: original(*args))

        def _save_last_checkpoint(original: Callable[..., None], *args: Any) -> None:
            # After a refusal there is no new file to link to, and perhaps no room for a new link.
            is_refused = self._refused_at.get(id(callback)) == trainer.global_step
            if callback.save_last and not (is_refused and callback.save_last == "link"):
                self._save_with(callback, lambda: original(*args))

        def on_exception(original: Callable[..., None], *args: Any) -> None:
            if getattr(callback, "save_on_exception", False):
                self._save_with(callback, lambda: original(*args))
            else:
                original(*args)

        def file_exists(original: Callable[..., bool], *args: Any) -> bool:
            try:
                return original(*args)
            except OSError as error:
                self.note_refusal(trainer.global_step, error, time.monotonic())
                share(Outcome.REFUSED)
                raise

        def _link_checkpoint(original: Callable[..., None], *args: Any) -> None:
            try:
                original(*args)
            except OSError as error:
                self.note_refusal(trainer.global_step, error, time.monotonic())

        saving = _save_topk_checkpoint, _save_last_checkpoint, on_exception
        return override_methods(callback, *saving, file_exists, _link_checkpoint)

    def _save_with(self, callback: Any, save: Callable[[], None]) -> None:
        """Let the callback save, unless the weights have diverged.

        After a refusal its attributes are restored, so that it does not count the missing file.
        """
        if self._save_if_diverged(callback):
            return
        attributes = vars(callback) | {"best_k_models": copy.copy(callback.best_k_models)}
        try:
            with replaced(self, _is_in_callback=True):
                save()
        except NotSaved:
            vars(callback).update(attributes)
            self._refused_at[id(callback)] = self._trainer.global_step

    def _save_if_diverged(self, callback: Any) -> bool:
        """Return whether the weights have diverged, and if so save them as NOT_FINITE."""
        diverged = self.finite.diverged()
        if diverged and self._diverged_step != self._trainer.global_step:
            self._diverged_step = self._trainer.global_step
            path = os.path.join(callback.dirpath, f"{NOT_FINITE}.ckpt")
            if self._trainer.is_global_zero:
                warn_of_diverged(diverged, path)
            self._trainer.save_checkpoint(path)
        return bool(diverged)

    def save_last(self) -> None:
        """Have each ModelCheckpoint with `save_last` save the current step, since the job stops."""
        trainer = self._trainer
        callbacks = callbacks_of(trainer, "ModelCheckpoint")
        # These save in their hook `on_exception`, which Lightning calls next.
        later = [it for it in callbacks if getattr(it, "save_on_exception", False)]
        later += callbacks_of(trainer, "OnExceptionCheckpoint")
        now = [it for it in callbacks if it.save_last and it not in later]
        if not now and not later and trainer.global_step:
            log.warning(_NO_LAST, trainer.global_step)
        for callback in now:
            if callback._last_global_step_saved == trainer.global_step:
                continue
            self._refused_at.pop(id(callback), None)
            # With no file to link to, `save_last="link"` writes one.
            callback._last_checkpoint_saved = ""
            with replaced(callback, save_weights_only=False):
                callback._save_last_checkpoint(trainer, callback._monitor_candidates(trainer))


def write_then_replace(write: Callable[[str], object], path: object, checkpoint_io: object) -> None:
    """Call `write` so that `path` keeps its content unless the new checkpoint is complete.

    Lightning writes into the temporary directory, and moves the file. If that is on another file
    system, the move is a copy. It would empty the former file first, and follow a link.
    """
    protocol, name = fsspec.core.split_protocol(str(path))
    if protocol not in (None, "file"):
        write(str(path))
    elif type(checkpoint_io) is not import_lightning("plugins").TorchCheckpointIO:
        # A plugin may write later, or several files.
        if os.path.islink(name):
            os.remove(name)
        write(str(path))
    else:
        replace_when_complete(os.path.abspath(os.path.expanduser(name)), write)


# ---- resuming


def load_newest_complete(trainer: Any, path: object, load: Callable[[Any], Any]) -> Any:
    """Load `path`. If that is a truncated `last.ckpt`, load the newest complete checkpoint."""
    try:
        return load(path)
    except Exception as error:
        # Each reader has errors of its own. They may also mean that the storage is down.
        if storage_error_in(error) is not None:
            raise
        last_paths = [
            it._find_last_checkpoints(trainer) for it in callbacks_of(trainer, "ModelCheckpoint")
        ]
        is_last = any(os.path.normpath(str(path)) in paths for paths in last_paths)
        if not is_last or not _is_truncated(str(path)):
            raise
        cause = error
    for other in _newest_first(trainer):
        if _is_truncated(other):
            log.warning("%s is incomplete, and is skipped", other)
        elif "optimizer_states" in (checkpoint := load(other)):
            log.warning("the newest complete checkpoint is %s", other)
            return checkpoint
    raise ConfigError(
        f"{path} is incomplete, and no other checkpoint can be resumed from. To train from the "
        "beginning, delete it"
    ) from cause


def _newest_first(trainer: Any) -> Iterator[str]:
    times = {}
    for callback in callbacks_of(trainer, "ModelCheckpoint"):
        storage, folder = fsspec.core.url_to_fs(str(callback.dirpath))
        # fsspec's `exists` and `isfile` return False for any error, so they are not used here.
        try:
            names = storage.ls(folder, detail=False)
        except FileNotFoundError:
            continue
        for name in names:
            stem, extension = os.path.splitext(os.path.basename(name))
            if extension != callback.FILE_EXTENSION or stem == NOT_FINITE:
                continue
            # A link may point to a checkpoint that has been deleted.
            with contextlib.suppress(FileNotFoundError):
                if storage.info(name)["type"] == "file":
                    times[os.path.join(callback.dirpath, stem + extension)] = storage.modified(name)
    yield from sorted(times, key=times.__getitem__, reverse=True)


def _is_truncated(path: str) -> bool:
    with fsspec.open(path, "rb") as file:
        return is_damaged_zip(file)

"""Tells whether the user has chosen the checkpoint that a script names for its trainer's resume.

Many scripts name the trainer's latest checkpoint in every job, and a requeue repeats its arguments.
Neither is a choice. A checkpoint that is newly named, and is older than the trainer's latest, is.
"""

import os
from collections.abc import Callable, Collection
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from everstep.core.memory.messages import LogOnce
from everstep.core.url_logins import without_login
from everstep.memory.resumer import Resumer

_GOES_BACK = "the script newly names {}, of step {:,}, although the trainer has saved step {:,}"
_IS_BEYOND = "the script names {}, of step {:,}, which the directory's last job cannot have reached"
_NOT_USED = (
    "{} is not used, since {}. To resume from it, pass another directory, or move this one away"
)


class Named(NamedTuple):
    """The trainer's own checkpoint that a script asks for."""

    path: str
    # This returns the step of a checkpoint, or None if that cannot be read.
    step_of: Callable[[str], int | None]
    # The script has asked for the latest checkpoint, whichever that is.
    is_latest: bool = False


class TrainerSaves(msgspec.Struct, frozen=True, kw_only=True):
    """What a checkpoint knows of the trainer's own checkpoints. This is a stored format."""

    # The job's script has named this one, which has this step if that is known.
    named: str = ""
    named_step: int | None = None
    # The step of the trainer's latest complete save, or of the checkpoint that it has resumed from.
    latest_step: int = 0
    # A script gets these paths if it asks for the latest checkpoint, even if they are older.
    latest_paths: tuple[str, ...] = ()


class NamedCheckpoint:
    """Follows one training on one rank. All ranks make the same calls."""

    def __init__(self, resumer: Resumer) -> None:
        self._resumer = resumer
        self.saves = TrainerSaves()

    def note_named(self, named: Named | None) -> None:
        """Call this if Everstep has no checkpoint."""
        self.saves = TrainerSaves(named=_name_of(named))

    def is_chosen(self, named: Named | None, saved: TrainerSaves | None) -> bool:
        """Return whether the trainer's resume replaces the pending one, which is of another job.

        `saved` is None for a checkpoint of release 0.9.
        """
        stage = self._resumer.stage
        last = saved or TrainerSaves()
        why = ""
        self.saves = replace(last, named=_name_of(named), named_step=None)
        if named is not None and stage.rank == 0:
            self.saves = replace(self.saves, named_step=named.step_of(named.path))
            why = self._why_chosen(named, saved)
        if not stage.any_rank(bool(why)):
            return False
        stage.succession.note_abandoned(max(last.latest_step, self._resumer.saved_step))
        self._resumer.leave_resume_to_script(why)
        self.note_named(named)
        return True

    def note_own_resume(self, step: int) -> None:
        """Note the step at which the trainer begins without a checkpoint of Everstep."""
        self.saves = replace(self.saves, latest_step=step, named_step=step or None)

    def note_save(self, step: int, latest_paths: Collection[str] = ()) -> None:
        """Note a complete save of the trainer."""
        paths = tuple(without_login(os.path.abspath(it)) for it in latest_paths if it)
        self.saves = replace(self.saves, latest_step=step, latest_paths=paths)

    def _why_chosen(self, named: Named, saved: TrainerSaves | None) -> str:
        stage = self._resumer.stage
        name, step = self.saves.named, self.saves.named_step
        if step is not None and stage.succession.is_out_of_reach(step):
            return _IS_BEYOND.format(name, step)
        if named.is_latest:
            return ""
        if saved is None:
            reason = (
                "a checkpoint of release 0.9 does not show whether the last job has named it too"
            )
        elif not stage.succession.is_open:
            return ""
        elif step is None:
            reason = "its step cannot be read"
        elif (
            step >= saved.latest_step
            or without_login(os.path.abspath(named.path)) in saved.latest_paths
        ):
            return ""
        elif name == saved.named or step == saved.named_step:
            # A job may copy the same checkpoint to a folder of its own.
            reason = "the last job has named it too"
        else:
            return _GOES_BACK.format(name, step, saved.latest_step)
        stage.agent.tell(LogOnce(_NOT_USED.format(name, reason), is_warning=step is None))
        return ""


def _name_of(named: Named | None) -> str:
    return "" if named is None else without_login(named.path).removeprefix("./").rstrip("/")

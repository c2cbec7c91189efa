"""Lets one replica group write a trainer's checkpoints, and keep training if a save fails.

The adapters for Hugging Face, accelerate and Lightning call this whenever their trainer saves. The
writer is the *first group*, which has the main rank. A save is *refused* if writing it raises.

The rule is the Checkpointer's: a save that fails is logged, the job's status shows it, and the
training continues. If the job's last save has failed, the job does not exit with 0.
"""

import enum
import logging
import time
from collections.abc import Callable
from typing import Any

from everstep.monitor import agent_notes
from everstep.replica_groups.checkpointer import shown_failure
from everstep.replica_groups.manager import Manager, engine_of

log = logging.getLogger("everstep")


class Outcome(enum.IntEnum):
    """What a group knows of a save. The groups exchange it as a number."""

    # The writer has died, or still writes.
    UNKNOWN = 0
    WRITTEN = 1
    REFUSED = 2


class TrainerSaves:
    """One process's part in the saves of a trainer."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._engine = engine_of(manager)
        # Why the job's most recent save was not written, as a sentence. It is "" if it was.
        self._unsaved = ""

    def attempt(self, step: int, write: Callable[[], object]) -> Outcome:
        """Call `write` in this process. Any Exception counts as a refusal."""
        began_at = time.monotonic()
        try:
            write()
        except Exception as error:
            # torch, safetensors and the clients of object stores each raise a different exception
            # for a full disk.
            self.note_refusal(step, error, began_at)
            return Outcome.REFUSED
        self._unsaved = ""
        self._engine.note_trainers_save(began_at, "")
        return Outcome.WRITTEN

    def note_refusal(self, step: int, error: BaseException, began_at: float) -> None:
        why = shown_failure(f"{type(error).__name__}: {error}")
        self._note_unsaved(step, why)
        self._engine.note_trainers_save(began_at, why)
        sequel = "; training continues" if self._engine.is_running else ""
        log.error("the checkpoint of step %d was not written (%s)%s", step, why, sequel)

    def _note_unsaved(self, step: int, why: str) -> None:
        self._unsaved = f"the job's last checkpoint, of step {step}, was not written: {why}"

    def write_alone(self, step: int, write: Callable[[], object]) -> Outcome:
        """Attempt `write` without involving the other groups.

        While the Manager runs, the rank monitor times it as the section "checkpoint".
        """
        if not self._engine.is_running:
            return self.attempt(step, write)
        with self._manager.section("checkpoint"):
            return self.attempt(step, write)

    def write_on_main(
        self,
        step: int,
        set_main: Callable[[bool], object],
        write: Callable[[], object],
        as_on_rank_0: Callable[[bool], bool] = bool,
    ) -> Outcome:
        """Attempt `write` in the main process, while the other groups wait. All call this together.

        The other groups wait for at most SHARE_TIMEOUT_S (replica_groups/engine/evaluation/evaluation.py). If the
        first group dies meanwhile, the next group writes instead, and nobody waits for that group.

        A trainer has its own flag for "this is the main process", and writes only if the flag is
        set. `set_main` sets or clears the flag. It is called right before `write`, because this
        group may have only just become the first.

        If the model is sharded, `set_main` and `write` are called on all ranks of the group. They
        may learn of a death at different times, so `as_on_rank_0` must then return rank 0's
        argument.
        """
        manager = self._manager
        has_tried = False

        def write_if(is_main: bool) -> Outcome:
            nonlocal has_tried
            set_main(is_main)
            if not is_main:
                return Outcome.UNKNOWN
            has_tried = True
            return self.write_alone(step, write)

        def write_if_first() -> int:
            return int(write_if(is_main=as_on_rank_0(manager.participating_rank() == 0)))

        # `run_in_first_group` calls `write_if_first` in the first group, and sends the result to
        # the other groups. A group that gets no result calls `write_if_first` itself. There are
        # four cases:
        #
        # 1. The first group writes, and its result arrives. This is the usual case.
        # 2. The first group is too slow. It keeps `participating_rank` 0, so no other group writes.
        # 3. The first group dies, and is removed from the quorum. The next group now has
        #    `participating_rank` 0, and writes in its own call of `write_if_first`.
        # 4. The first group dies, but is still in the quorum. No survivor has `participating_rank`
        #    0, so `write_if_first` returns UNKNOWN in all of them.
        outcome = Outcome(int(self._engine.run_in_first_group(write_if_first)))
        # In case 4, the next group writes here. `run_in_first_group` has noticed the death, and has
        # set `manager.is_main` in that group.
        if outcome is Outcome.UNKNOWN and as_on_rank_0(bool(manager.is_main)):
            return write_if(is_main=True)
        # Remember the outcome, since this group may have to report it when the job ends.
        if outcome is Outcome.WRITTEN:
            self._unsaved = ""
        elif outcome is Outcome.REFUSED and not has_tried:
            self._note_unsaved(step, "see the log of the group that attempted the save")
        return outcome

    @property
    def has_last_failed(self) -> bool:
        return bool(self._unsaved)

    def report_last(self) -> None:
        """Fail the job if its last save has failed. The main process calls this as the job ends.

        `everstep run` then exits with 1, and the script can still export its model. Without an
        agent only an exception gives such an exit code, so this raises OSError.
        """
        if not self.tell_agent() and self._unsaved:
            raise OSError(self._unsaved)

    def tell_agent(self) -> bool:
        """Tell the agent how the last save has ended. Return False if there is no agent."""
        return agent_notes.note_unsaved(self._unsaved)


class LoggerGuard:
    """Keeps a logger from ending its group when the storage refuses its file.

    A logger usually writes beside the checkpoints, so it is the first to meet a full disk.
    """

    def __init__(self, logger: object, reopen: Callable[[], object]) -> None:
        """`reopen` is called after a refusal, for a logger that would never write again."""
        self._name = type(logger).__name__
        self._reopen = reopen
        self._has_warned = False

    def call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except Exception as error:
            # Lightning's TensorBoardLogger turns any error into a ValueError.
            refusal = error if isinstance(error, OSError) else error.__cause__
            if not isinstance(refusal, OSError):
                raise
            if not self._has_warned:
                self._has_warned = True
                log.error("%s could not write (%s); training continues", self._name, refusal)
            self._reopen()
            return None

"""The Checkpointer, which decides when a checkpoint is due, starts the save, and resumes the job.

The code that writes, reads and deletes the files is in train/checkpoints/. The engine calls the
methods here through their base class `Checkpoints` (engine/live_state.py), which documents them.

A *history* is one unbroken run of the job's steps, which begins at step 0 or at a checkpoint.
"""

import atexit
import contextlib
import logging
import numbers
import re
import secrets
import sys
import time
import warnings
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import msgspec

from everstep.core.types import Lineage
from everstep.engine.live_state import Checkpoints
from everstep.engine.recovering import WAIT_SLICE_S
from everstep.errors import ConfigError
from everstep.monitor import agent_notes
from everstep.monitor.beats import here
from everstep.settings.config import check_count
from everstep.train.checkpoints import files, resuming
from everstep.train.checkpoints.background import BackgroundSave
from everstep.train.checkpoints.ownership import Ownership, date
from everstep.train.checkpoints.pruning import Pruner
from everstep.train.checkpoints.saving import Writer
from everstep.train.checkpoints.storage import RETRY_S, Storage, StorageFailed, is_full
from everstep.train.checkpoints.tree import StateCopy
from everstep.train.manager import Manager, engine_of

MINUTES_MAX = 1e6
TIMEOUT_MAX_S = 1e6
# By default a save times out after TIMEOUT_BASE_S + size / TIMEOUT_BYTES_PER_S without progress.
# The size counts because some file systems upload a whole file only when it is closed.
TIMEOUT_BASE_S = 60.0
TIMEOUT_BYTES_PER_S = 10e6
# A warning is logged when a checkpoint that is due has waited this long for the previous one.
SAY_BEHIND_S = 10.0
# The name under which the hang detection sees the time that the script spends on a save.
SECTION = "everstep:checkpoint"
# The reason for a failed save travels in every heartbeat, and is cut to this length.
FAILURE_CHARS_MAX = 400

# The name of the history in any script that trains without a lighthouse.
_ALONE = "alone"
# The user and password in a URL. They must not reach the status, or a notification.
_LOGIN = re.compile(r"(?<=://)[^/\s]*@")
_WRONG_FOLDER = (PermissionError, NotADirectoryError, FileExistsError, FileNotFoundError)

# torch warns needlessly when a script reads a checkpoint with torch's own `load`, in one process.
warnings.filterwarnings(
    "ignore", message="torch.distributed is disabled, unavailable or uninitialized"
)

log = logging.getLogger("everstep")


class Checkpointer(Checkpoints):
    """Saves the job every so often, and goes on from the newest checkpoint when it starts again.

        es.Checkpointer(manager, "checkpoints", every_minutes=10, keep=3)

    That is all: make it before the first step, on every rank. A checkpoint is everything that is
    registered with the manager (model, optimizer, schedulers, sampler, the script's own objects) as
    it was between two steps. One replica group copies it, and writes the copy while it trains on.
    The last one is written when the job ends, or is told to leave (SIGTERM).

    `folder` is a path, or a URL that fsspec knows (`s3://...`). All groups need the same one.
    `every_steps` and `every_minutes` may both be given; the default is every 10 minutes. The
    newest `keep` checkpoints are kept. A save that makes no progress for `timeout_s` is given up;
    by default that is a minute, plus a second for each 10 MB. A call to the storage that fails is
    tried up to eight times within `retry_s`.

    Raises ConfigError if the folder cannot be written at the start. A later error is logged, and
    training goes on. If the last checkpoint fails, the script runs to its end, and `failure` says
    why.
    """

    def __init__(
        self,
        manager: Manager,
        folder: str | Path,
        *,
        every_steps: int | None = None,
        every_minutes: float | None = None,
        keep: int = 3,
        timeout_s: float | None = None,
        retry_s: float = RETRY_S,
    ) -> None:
        engine = engine_of(manager, "Checkpointer")
        check_count("keep", keep, 1, 1 << 20)
        if every_steps is not None:
            check_count("every_steps", every_steps, 1, 1 << 48)
        elif every_minutes is None:
            every_minutes = 10.0
        _check_time("every_minutes", every_minutes, MINUTES_MAX)
        _check_time("timeout_s", timeout_s, TIMEOUT_MAX_S)
        if retry_s != 0:
            _check_time("retry_s", retry_s, TIMEOUT_MAX_S)
        self._engine = engine
        self._storage = Storage(folder, retry_s)
        self._every_steps = every_steps
        self._every_s = None if every_minutes is None else 60 * every_minutes
        self._keep = keep
        self._timeout_s = timeout_s
        self._rank = 0
        self._ranks = 1
        # A random id that is new each time the group starts, and the same on all its ranks.
        self._session = ""
        self._writer: Writer | None = None
        # The other groups' folders that differ from ours, and were already warned of.
        self._said_folders: set[str] = set()
        # When the last checkpoint was due, whoever wrote it.
        self._due_at = time.monotonic()
        # If a checkpoint is due but delayed, such as by the previous save: when it became due.
        self._behind_since: float | None = None
        # The step of this process's state, or None if another group writes the checkpoints.
        self._step: int | None = None
        # The step that was saved last, or that the job has resumed from.
        self._saved_step: int | None = None
        self._save: BackgroundSave | None = None
        # The number of saves in a row that timed out. Each doubles the next one's default timeout.
        self._given_up = 0
        self._failure: str | None = None
        engine.set_checkpoints(self)

    @property
    def failure(self) -> str | None:
        """Why this process could not write the job's last checkpoint, or None.

        Read it after the `with` block. `everstep run` exits with 1 in that case. A script that is
        started in another way does so if it ends with `sys.exit(checkpointer.failure)`.
        """
        return self._failure

    # ---- the start

    def open(self, rank: int, ranks: int) -> None:
        self._rank, self._ranks = rank, ranks
        self._storage.open()
        session = secrets.token_hex(8)
        has_probe = rank == 0 and self._write_probe(session)
        offer = msgspec.msgpack.encode((session, self._storage.url, has_probe))
        # Every rank adopts the values of rank 0.
        self._session, url, has_probe = msgspec.msgpack.decode(self._exchange("folder", offer)[0])
        if has_probe and rank > 0:
            self._find_probe(url)
        # This is a barrier. Rank 0 may delete the probe file only after every rank has seen it.
        self._exchange("folder found", b"")
        if has_probe and rank == 0:
            with contextlib.suppress(StorageFailed):
                self._storage.delete(_probe_name(session))
        self.saves_to = self._storage.url

    def _write_probe(self, session: str) -> bool:
        """Write an empty file to check that the folder is writable.

        Return False if the storage is full, which does not keep the job from starting.
        """
        try:
            self._storage.write(_probe_name(session), lambda _: None)
        except StorageFailed as error:
            if is_full(error.__cause__):
                log.warning("the storage is full: %s", error)
                return False
            # An outage is temporary, so StorageFailed lets `everstep run` restart this group.
            # A restart cannot fix a wrong folder, which raises a plain ConfigError.
            kind = ConfigError if isinstance(error.__cause__, _WRONG_FOLDER) else StorageFailed
            raise kind(
                f"checkpoints cannot be written to {self._storage.url}: {error.__cause__}. Give a "
                "folder that this process may write to"
            ) from error
        return True

    def _find_probe(self, first_url: str) -> None:
        """Check that this rank sees rank 0's probe file, and switch to rank 0's URL if need be."""
        probe = _probe_name(self._session)
        if probe in self._storage.list():
            return
        first = Storage(first_url, self._storage.retry_s)
        first.open()
        if probe not in first.list():
            raise ConfigError(
                f"rank {self._rank} does not see what rank 0 writes into {first_url}. The ranks of "
                "a replica group write one checkpoint together: give them a folder on a shared "
                "file system, or a URL such as s3://bucket/run"
            )
        log.warning(
            "the ranks of this group name different folders for checkpoints: %s on rank %d, %s on "
            "rank 0, which counts. A name made from the clock is not found at the next start",
            self._storage.url,
            self._rank,
            first_url,
        )
        self._storage = first

    def newest(self) -> int | None:
        return resuming.newest_step(self._storage)

    def begin_history(
        self, lineage: Lineage, own: Callable[[], Mapping[str, object]], *, is_expected: bool
    ) -> tuple[int, dict[str, object]] | None:
        started_at = time.monotonic()
        ownership = self._enter(lineage.history).ownership
        resumed = resuming.resume(
            self._storage,
            self._rank,
            lambda name, value: self._exchange(f"{ownership.history} {name}", value),
            own(),
            lineage.step if is_expected else None,
        )
        if resumed is None:
            # `saved_job` is the job's name in its checkpoints. Later starts inherit it from them.
            self.saved_job = ownership.history
            self._say(
                "the job begins at step %d: %s has no checkpoint", lineage.step, self._storage.url
            )
            self._take_over(ownership, lineage.step, is_resumed=False)
            return None
        # The proof holds the checkpoint's digests and the job's name. Earlier releases wrote none.
        proof = resumed.checkpoint.proof
        self.saved_job = files.EARLIER_RELEASE if proof is None else proof.job
        self._saved_step, self.saved_at = resumed.step, time.monotonic()
        self._say(
            "the job goes on at step %d, from %s (read in %.1f s%s)",
            resumed.step,
            resumed.checkpoint.url,
            time.monotonic() - started_at,
            "; it has no digests to check" if proof is None else f"; saved {date(proof.saved_at)}",
        )
        self._take_over(ownership, resumed.step, is_resumed=True)
        return resumed.step, resumed.state

    def _take_over(self, ownership: Ownership, step: int, *, is_resumed: bool) -> None:
        """Claim the folder for this history. Warn if a former owner has saved a later step."""
        if self._rank > 0:
            return
        try:
            ownership.take_over(is_resumed=is_resumed)
            resuming.say_what_is_further(self._storage, step)
        except StorageFailed as error:
            log.warning("%s; the folder's owner is looked up again before the first save", error)

    def meet_groups(self, history: str, saved_job: str, folders: Mapping[str, str]) -> None:
        writer = self._enter(history)
        # `saved_job` is empty if it comes from a group that has no Checkpointer.
        self.saved_job = saved_job or writer.ownership.history
        own = self._storage.url
        others = {url: group for group, url in folders.items() if url not in ("", own)}
        if others.keys() - self._said_folders:
            self._said_folders.update(others)
            url, group = next(iter(others.items()))
            self._say(
                "the replica groups name different folders for checkpoints: %s here, %s in group "
                "%s. Unless these are one folder, give all the same: a name made from the clock is "
                "not found at the next start",
                own,
                url,
                group,
            )

    def _enter(self, history: str) -> Writer:
        """Return the Writer for this history, and make it first if the history is new.

        Without a lighthouse every history has the same name, so `_session` is used in its place.
        """
        source = self._session if history == _ALONE else history
        name = files.digest_of(source.encode())
        if self._writer is None or self._writer.ownership.history != name:
            ownership = Ownership(self._storage, name, is_first_rank=self._rank == 0)
            self._saved_step = None
            self._writer = Writer(
                storage=self._storage,
                ownership=ownership,
                pruner=Pruner(self._storage, ownership, self._keep),
                name=files.digest_of((self._session + name).encode()),
                rank=self._rank,
                ranks=self._ranks,
            )
        return self._writer

    def _exchange(self, name: str, value: bytes) -> list[bytes]:
        """Wait until all ranks of this group have called this. Return their values, by rank."""
        ranks = self._engine.live_state.ranks
        assert ranks is not None
        return ranks.exchange(f"checkpoints {name}", value)

    def _say(self, text: str, *values: object) -> None:
        """Log on rank 0 only. The level is WARNING, so the line shows without logging setup."""
        if self._rank == 0:
            log.warning(text, *values)

    # ---- when a checkpoint is due

    @property
    def since_due_s(self) -> float:  # type: ignore[override]
        return time.monotonic() - self._due_at

    def state_replaced(self, since_due_s: float) -> None:
        self._due_at = time.monotonic() - since_due_s
        self._step, self.is_asked_for = None, False

    def is_due(self, step: int) -> bool:
        by_steps = self._every_steps is not None and step % self._every_steps == 0
        by_time = self._every_s is not None and self.since_due_s >= self._every_s
        if self._behind_since is None and (by_steps or by_time):
            self._behind_since = time.monotonic()
        if self._behind_since is None:
            return False
        if self._save is None or self._save.is_over:
            return True
        if time.monotonic() - self._behind_since >= SAY_BEHIND_S:
            self._save.say_late("the next one is due, and waits for it")
        return False

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:
        # `is_first` is True in the one group that writes the checkpoints.
        self._step = step if is_first else None
        if is_due:
            self._behind_since, self._due_at = None, time.monotonic()
            self.is_asked_for = is_first

    # ---- saving

    def save(self, state: Mapping[str, object]) -> None:
        self.is_asked_for = False
        if self._is_unsaved:
            # Cancelling is safe: rank 0 asks for a new checkpoint only after the previous save has
            # completed or failed.
            if self._save is not None:
                self._save.cancel()
            with _not_a_hang():
                self._begin_save(state, is_last=False)

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        self.is_asked_for = False
        with _not_a_hang():
            if state is not None and self._is_unsaved:
                self._begin_save(state(), is_last=True)
            while self._save is not None and not self._save.wait(WAIT_SLICE_S):
                here.heartbeat()
        if state is not None and self._step is not None and self._rank == 0:
            self._tell_outcome()

    def _tell_outcome(self) -> None:
        """Tell `everstep run` whether the last step is saved. If not, `everstep run` will fail.

        Nothing is raised here, since the script may still save its model after the `with` block.
        Without `everstep run`, the failure is repeated when the process exits.
        """
        if self._save is not None:
            why = self._save.failure
            text = f"the job's last checkpoint, of step {self._step}, was not written: {why}"
            self._failure = f"everstep: {text}" if why else None
            is_left_with_agent = agent_notes.note_unsaved(text if why else "")
            atexit.unregister(_say_last)
            if self._failure and not is_left_with_agent:
                atexit.register(_say_last, self._failure)
        if self._step is not None and (self._save is None or not self._save.failure):
            agent_notes.note_saved(self._step)

    @property
    def _is_unsaved(self) -> bool:
        return self._step is not None and self._step != self._saved_step

    def _begin_save(self, state: Mapping[str, object], *, is_last: bool) -> None:
        assert self._step is not None
        assert self._writer is not None
        # If the previous save still runs, the new one gets it as `previous` and waits for it.
        previous = self._save
        if previous is not None and previous.is_over:
            self._given_up = self._given_up + 1 if previous.was_given_up else 0
            previous = None
        copy = StateCopy(state, self._rank, is_last=is_last)
        default_s = (TIMEOUT_BASE_S + copy.size / TIMEOUT_BYTES_PER_S) * 2 ** min(self._given_up, 4)
        self._saved_step = self._step
        self._save = BackgroundSave(
            self._writer,
            self.saved_job,
            self._step,
            copy,
            limit_s=self._timeout_s or default_s,
            previous=previous,
            is_last=is_last,
            on_complete=self._note_saved,
            on_failure=self._note_failed,
        )
        self._save.start()

    def _note_saved(self, started_at: float) -> None:
        self.saved_at = started_at
        self.failed_save = None

    def _note_failed(self, started_at: float, why: str) -> None:
        self.failed_save = started_at, _LOGIN.sub("", why)[:FAILURE_CHARS_MAX]


def _say_last(line: str) -> None:
    sys.stderr.write(f"{line}\n")


def _probe_name(session: str) -> str:
    return f".probe-{session}"


def _check_time(name: str, value: object, most: float) -> None:
    is_number = isinstance(value, numbers.Real)
    if value is not None and not (is_number and 0 < value <= most):  # type: ignore[operator]
        raise ConfigError(f"{name}={value!r} must be more than 0, and at most {most:g}")


@contextlib.contextmanager
def _not_a_hang() -> Iterator[None]:
    """Tell the rank monitor that the block has its own timeout, and must not count as a hang."""
    # `here` reports this process's progress to the monitor. `is_judged` exempts the section from
    # the time limits that the monitor learns.
    here.describe(SECTION, is_judged=True)
    try:
        with here.section(SECTION):
            yield
    finally:
        # Otherwise the monitor would measure the time outside of all sections from this moment.
        here.put_away((SECTION,))

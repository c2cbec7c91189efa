"""The Checkpointer, which resumes the job from a checkpoint, and starts each save when it is due.

Its parts are in checkpoints/, which also has all code that writes, reads and deletes files.
The engine calls the methods here through their base class `Checkpoints`
(engine/state/live_state.py), which documents them. When a checkpoint is due, `step_committed` sets
`is_asked_for` in the one group that writes checkpoints. The engine then calls `save`, normally
before the next step. The emergency save thread of any group may save as well
(engine/saving/emergency_saver.py).
"""

import contextlib
import dataclasses
import functools
import logging
import numbers
import secrets
import time
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec

from everstep.core.types import Lineage
from everstep.core.url_logins import without_login
from everstep.errors import ConfigError
from everstep.logs import announce
from everstep.monitor import agent_notes, saves
from everstep.replica_groups.checkpoints import bad_marks, converted, files, resuming, shared_folder
from everstep.replica_groups.checkpoints.agent_reports import report_last_save
from everstep.replica_groups.checkpoints.background import BackgroundSave
from everstep.replica_groups.checkpoints.election import Elections
from everstep.replica_groups.checkpoints.late_group import LateGroupCheck
from everstep.replica_groups.checkpoints.ownership import Ownership, format_time
from everstep.replica_groups.checkpoints.pruning import Pruner
from everstep.replica_groups.checkpoints.reading import Checkpoint
from everstep.replica_groups.checkpoints.rollback import skip_data
from everstep.replica_groups.checkpoints.saving import Writer
from everstep.replica_groups.checkpoints.schedule import Schedule
from everstep.replica_groups.checkpoints.slices import Exchange
from everstep.replica_groups.checkpoints.time_limit import call_with_timeout
from everstep.replica_groups.checkpoints.tree import StateCopy
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.member.rank_exchange import Posted
from everstep.replica_groups.engine.member.runtime import WAIT_SLICE_S
from everstep.replica_groups.engine.saving.committed_state import NotCommitted
from everstep.replica_groups.engine.state.live_state import Checkpoints, Election, Reading
from everstep.replica_groups.manager import Manager, engine_of
from everstep.settings.checks import check_count, check_flag
from everstep.settings.spelling import warning_about_path
from everstep.storage.file_system import RETRY_S, Storage, StorageFailed
from everstep.storage.probe import delete_probe, find_probe, write_probe

MINUTES_MAX = 1e6
TIMEOUT_MAX_S = 1e6
# By default a save times out after TIMEOUT_BASE_S + size / TIMEOUT_BYTES_PER_S without progress.
# The size counts because some file systems upload a whole file only when it is closed.
TIMEOUT_BASE_S = 60.0
TIMEOUT_BYTES_PER_S = 10e6
# The default timeout doubles after each save that times out, up to this many times in a row.
TIMEOUT_DOUBLINGS_MAX = 4
# The reason for a failed save travels in every heartbeat, and is cut to this length.
FAILURE_CHARS_MAX = 400

# The name of the history in any script that trains without a lighthouse.
_ALONE = "alone"
# What `_all_gather` waits for the other ranks to do, as text for messages.
_TO_READ = "to create their Checkpointer, or to read their part of a checkpoint"


# torch warns needlessly when a script reads a checkpoint with torch's own `load`, in one process.
warnings.filterwarnings(
    "ignore", message="torch.distributed is disabled, unavailable or uninitialized"
)

log = logging.getLogger("everstep")


class Checkpointer(Checkpoints):
    """Saves checkpoints periodically, and resumes from the newest one when the job starts again.

        es.Checkpointer(manager, "checkpoints", every_minutes=10, keep=3)

    Create it before the first step, on every rank. No other call is needed. A checkpoint contains
    everything that is registered with the manager: model, optimizer, schedulers, sampler and the
    script's own objects. One replica group copies that state between two steps, and writes the copy
    in the background. A final checkpoint is written when the job ends, or is stopped by SIGTERM. A
    group also saves if it has been unable to train for 30 s, or if it is about to exit and may be
    the last one.

    `folder` is a path, or a URL that fsspec supports (`s3://...`). All groups need the same one.
    `every_steps` and `every_minutes` may both be given; the default is every 10 minutes. The newest
    `keep` checkpoints are kept, and the last good one if those have NaN or wrong weights. With
    `keep_every=N`, every Nth step is saved too, and is kept permanently.

    A save that makes no progress for `timeout_s` fails. The default timeout is a minute, plus a
    second for each 10 MB of state. A failing storage operation is attempted up to eight times
    within `retry_s`.

    A job that resumes with no step left raises ConfigError if an optimizer's settings or a chosen
    seed differ from the checkpoint's. `allow_finished=True` lets it use those weights anyway.

    Raises ConfigError if the directory cannot be written at the start. The first step raises it if
    the groups do not share the directory. A later error is logged, and training continues. If the
    final checkpoint fails, or a group that has joined later writes it into a directory of its own,
    the script runs to its end, and `failure` holds the reason.
    """

    def __init__(
        self,
        manager: Manager,
        folder: str | Path,
        *,
        every_steps: int | None = None,
        every_minutes: float | None = None,
        keep: int = 3,
        keep_every: int | None = None,
        timeout_s: float | None = None,
        retry_s: float = RETRY_S,
        allow_finished: bool = False,
    ) -> None:
        engine = engine_of(manager, "Checkpointer")
        check_flag("allow_finished", allow_finished)
        check_count("keep", keep, 1, 1 << 20)
        if keep_every is not None:
            check_count("keep_every", keep_every, 1, 1 << 48)
        if every_steps is not None:
            check_count("every_steps", every_steps, 1, 1 << 48)
        elif every_minutes is None:
            every_minutes = 10.0
        _check_duration("every_minutes", every_minutes, MINUTES_MAX)
        _check_duration("timeout_s", timeout_s, TIMEOUT_MAX_S)
        if retry_s != 0:
            _check_duration("retry_s", retry_s, TIMEOUT_MAX_S)
        self._engine = engine
        if "://" not in str(folder) and (warning := warning_about_path(str(folder))):
            log.warning("the Checkpointer's directory: %s", warning)
        self._storage = Storage(folder, retry_s)
        every_s = None if every_minutes is None else 60 * every_minutes
        self._schedule = Schedule(every_steps=every_steps, every_s=every_s, keep_every=keep_every)
        self._keep = keep
        self._keep_every = keep_every
        self._timeout_s = timeout_s
        self._rank = 0
        self._ranks = 1
        # A random id that is new each time the group starts, and the same on all its ranks.
        self._start_id = ""
        self._writer: Writer | None = None
        self._warned_folders: set[str] = set()
        # The newest committed step, if this group is the one that writes checkpoints. Else None.
        self._step_to_save: int | None = None
        # The step of the most recently begun save, even if that save has failed. After a resume it
        # is the step of the checkpoint.
        self._last_save_begun_step: int | None = None
        self._latest_save: BackgroundSave | None = None
        self._timeouts_in_a_row = 0
        self._failure: str | None = None
        self._elections: Elections | None = None
        self._emergency_saves_begun = 0
        # The data of this many steps are skipped once the checkpoint that was read is loaded.
        self._skip_steps = 0
        # The `job-HISTORY` subfolder from which the job has resumed, or "" for the folder itself.
        self._resumed_subfolder = ""
        # This is None in a group that has been there at the job's start.
        self._late_check: LateGroupCheck | None = None
        # This object also writes the emergency saves, which the released API calls rescues.
        self.rescuer = self
        self.refuses_finished = not allow_finished
        self.can_read_early = True
        engine.set_checkpoints(self)
        engine.add_listener(converted.UnregisteredObjects())

    @property
    def failure(self) -> str | None:
        """Why this process could not write the job's final checkpoint, or None.

        Read it after the manager's `with` block. After such a failure `everstep run` exits with 1.
        To get the same under another launcher, end with `sys.exit(checkpointer.failure)`.
        """
        return self._failure

    # ---- the start

    def open(self, rank: int, ranks: int) -> None:
        """Check that the folder is writable, and that all ranks of this group see the same one.

        Rank 0 makes a subfolder, the probe, and the other ranks look for it.
        """
        self._rank = rank
        self._ranks = ranks
        self._storage.open()
        self._engine.at_end(self._stop_late_check)
        start_id = secrets.token_hex(8)
        # If the storage is full, `write_probe` returns False, and the group starts without a probe.
        has_probe = rank == 0 and write_probe(self._storage, start_id)
        local_values = msgspec.msgpack.encode((start_id, self._storage.url, has_probe))
        # Every rank adopts the values of rank 0.
        leader_values = self._all_gather("folder", local_values)[0]
        self._start_id, url, has_probe = msgspec.msgpack.decode(leader_values)
        if has_probe and rank > 0:
            self._storage = find_probe(self._storage, self._start_id, rank=rank, leader_url=url)
        # This is a barrier. Rank 0 may delete the probe only after every rank has seen it.
        self._all_gather("folder found", b"")
        if has_probe and rank == 0:
            delete_probe(self._storage, start_id)
        self.saves_to = self._storage.url
        self._engine.status.note_folder(without_login(self.saves_to))

    def _stop_late_check(self) -> None:
        if self._late_check is not None:
            self._late_check.stop()

    def newest(self) -> int | None:
        return resuming.newest_step(self._storage)

    def read_early(self, own: Mapping[str, object]) -> dict[str, object] | None:
        return resuming.read_early(self._storage, self._rank, own)

    def check_shared(
        self, name: str, folders: Mapping[str, str], members: ProcessGroupWithVotes
    ) -> None:
        shared_folder.check(self._storage, files.digest_of(name.encode()), folders, members)
        self._late_check = None

    def begin_history(
        self, lineage: Lineage, own: Callable[[], Mapping[str, object]], *, is_expected: bool
    ) -> tuple[int, dict[str, object]] | None:
        """Read the checkpoint that a new history begins with. Return its step and state, or None.

        `own` returns the script's current state. With `is_expected`, a checkpoint of `lineage.step`
        or a later step must exist.
        """
        started_at = time.monotonic()
        ownership = self._writer_for(lineage.history).ownership
        script_state = own()
        resumed = resuming.resume(
            self._storage,
            self._rank,
            all_gather=lambda name, value: self._all_gather(f"{ownership.history} {name}", value),
            script_state=script_state,
            registry=self._engine.registry,
            expected_step=lineage.step if is_expected else None,
        )
        if resumed is None:
            # `saved_job` is the job's name in its checkpoints. A job without a checkpoint is named
            # after this history. Later starts inherit the name from the checkpoint that they read.
            self.saved_job = ownership.history
            if is_expected:
                self._warn_on_rank_0("the job starts from scratch: it has no earlier checkpoint")
                # The checkpoints that were skipped are this job's, and are pruned in time.
                skipped = Checkpoint.at(self._storage, "", lineage.step)
                self.saved_job = min(skipped.jobs(), default=self.saved_job)
            else:
                text = "the job begins at step %d: %s has no checkpoint"
                self._announce_on_rank_0(text, lineage.step, self._storage.url)
            self._claim_folder(ownership, lineage.step, is_resumed=is_expected)
            return None
        # The proof holds the checkpoint's digests and the job's name. Earlier releases wrote none.
        proof = resumed.checkpoint.proof
        self.saved_job = files.EARLIER_RELEASE if proof is None else proof.job
        self._resumed_subfolder = resumed.subfolder
        if resumed.subfolder:
            # Under a new name the job deletes nothing of the folder's former owner (succession.py).
            self.saved_job = resumed.subfolder
            self._warn_on_rank_0(
                "two jobs have used %s, and this attempt follows the one in %s, which got further "
                "and saved later. The checkpoints of both stay until you delete them",
                self._storage.url,
                resumed.subfolder,
            )
        detail = "; it has no checksums to verify"
        if proof is not None:
            detail = f"; saved {format_time(proof.saved_at)}"
        self._last_save_begun_step = resumed.step
        self.has_read_finished = files.FINISHED in resumed.checkpoint.size_by_file
        self.saved_at = time.monotonic()
        self._engine.status.note_saved(self.saved_at)
        self._announce_on_rank_0(
            "the job resumes at step %d, from %s (read in %.1f s%s)",
            resumed.step,
            resumed.checkpoint.url,
            time.monotonic() - started_at,
            detail,
        )
        self._claim_folder(ownership, resumed.step, is_resumed=True)
        rollback = resumed.checkpoint.rollback
        self._skip_steps = 0 if rollback is None else rollback.skip_steps
        if rollback is not None:
            self._engine.status.note_rollback()
        port = converted.Port(
            state=script_state,
            registry=self._engine.registry,
            sources=self._engine.positions.sources,
            final_step=self._engine.status.final_step,
            logs=self._rank == 0,
        )
        return converted.upgrade(resumed.checkpoint, resumed.step, resumed.state, port)

    def checkpoint_loaded(self) -> None:
        step = self._last_save_begun_step
        assert step is not None
        if self._skip_steps:
            skip_data(
                self._storage,
                self._engine.checkpoint_tools().skip_steps,
                self._resumed_subfolder,
                step,
                self._skip_steps,
                is_first_rank=self._rank == 0,
            )

    def _claim_folder(self, ownership: Ownership, step: int, *, is_resumed: bool) -> None:
        """Become the folder's owner. Warn if a former owner has saved a later step."""
        if self._rank > 0:
            return
        try:
            ownership.claim(is_resumed=is_resumed)
            resuming.warn_of_later_checkpoints(self._storage, step)
        except StorageFailed as error:
            log.warning("%s; the directory's owner is looked up again before the first save", error)

    def meet_groups(self, history: str, saved_job: str, folders: Mapping[str, str]) -> None:
        """Adopt the quorum's history and job name, and warn if a group names another folder."""
        earlier_writer = self._writer
        writer = self._writer_for(history)
        # A group that has begun the history has its Writer already.
        job_url = next(iter(folders.values()))
        is_same_bucket = job_url == self._storage.url and not self._storage.is_local
        if writer is not earlier_writer and self._rank == 0 and job_url and not is_same_bucket:
            self._late_check = LateGroupCheck(self._storage, writer.ownership, job_url)
        # The argument `saved_job` is the job's name in its checkpoints, as told by one member of
        # the quorum. It is empty if that member has no Checkpointer.
        self.saved_job = saved_job or writer.ownership.history
        own_url = self._storage.url
        other_urls = {url: group for group, url in folders.items() if url not in ("", own_url)}
        if other_urls.keys() - self._warned_folders:
            self._warned_folders.update(other_urls)
            url, group = next(iter(other_urls.items()))
            self._warn_on_rank_0(
                "the replica groups specify different directories for checkpoints: %s here, %s in "
                "group %s. Unless both paths lead to one directory, give all groups the same "
                "path. A directory whose name contains the current time will not be found after a "
                "restart",
                own_url,
                url,
                group,
            )

    def _writer_for(self, history: str) -> Writer:
        """Return the Writer for this history, and make it first if the history is new.

        Without a lighthouse every history has the same name, so `_start_id` is used in its place.
        """
        unique_history = self._start_id if history == _ALONE else history
        history_digest = files.digest_of(unique_history.encode())
        if self._writer is None or self._writer.ownership.history != history_digest:
            agent_notes.note_history(history_digest)
            self._stop_late_check()
            self._late_check = None
            # This lets jobs that share the folder ask each other's lighthouse who still trains.
            whereabouts = self._engine.checkpoint_tools().whereabouts(history)
            ownership = Ownership(
                self._storage,
                history_digest,
                is_first_rank=self._rank == 0,
                whereabouts=whereabouts,
            )
            self._last_save_begun_step = None
            self._elections = Elections(self._storage, ownership)
            self._writer = Writer(
                storage=self._storage,
                ownership=ownership,
                pruner=Pruner(self._storage, ownership, self._keep, self._keep_every),
                # This goes into the names of the files that this start of the group writes.
                name=files.digest_of((self._start_id + history_digest).encode()),
                rank=self._rank,
                ranks=self._ranks,
                keep_every=self._keep_every,
            )
        return self._writer

    def _all_gather(self, name: str, value: bytes) -> list[bytes]:
        """Wait until all ranks of this group have called this. Return their values, by rank."""
        rank_exchange = self._engine.checkpoint_tools().exchange
        assert rank_exchange is not None
        return rank_exchange.exchange(f"checkpoints {name}", value, awaited=_TO_READ)

    def _announce_on_rank_0(self, text: str, *values: object) -> None:
        if self._rank == 0:
            announce(log, text, *values)

    def _warn_on_rank_0(self, text: str, *values: object) -> None:
        if self._rank == 0:
            log.warning(text, *values)

    # ---- when a checkpoint is due

    @property
    def since_due_s(self) -> float:  # type: ignore[override]
        return self._schedule.since_due_s

    def state_replaced(self, since_due_s: float) -> None:
        self._schedule.take_over(since_due_s)
        self._step_to_save = None
        self.is_asked_for = False

    def is_due(self, step: int) -> bool:
        is_due = self._schedule.is_due(step, self._latest_save)
        self.expects_save_since = self._schedule.expects_save_since
        return is_due

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:
        # `is_first` is True in the one group that writes the checkpoints.
        self._step_to_save = step if is_first else None
        if self._late_check is not None:
            self._late_check.start()
            if self._late_check.problem:
                # The status shows a failure until a later save succeeds, so this is renewed.
                self.failed_save = time.monotonic(), shown_failure(self._late_check.problem)
        if is_due:
            self._schedule.begin_interval()
            self.is_asked_for = is_first

    # ---- saving

    def save(self, state: Mapping[str, object]) -> None:
        self.is_asked_for = False
        if self._has_save_to_begin:
            assert self._step_to_save is not None
            if self._keep_every is not None and self._step_to_save % self._keep_every == 0:
                # The previous save may still run, and two copies might not fit into memory.
                with saves.not_a_hang():
                    self.wait_for_save()
            # Any other save becomes due only after the previous save has completed or failed on
            # rank 0. Another rank may still be writing its part of that save, for example to
            # storage that hangs. Nobody needs that part any more, so cancel the write.
            if self._latest_save is not None:
                self._latest_save.cancel()
            with saves.not_a_hang():
                self._begin_regular_save(state, is_last=False)

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        self.is_asked_for = False
        if self._late_check is not None:
            with saves.not_a_hang():
                self._late_check.conclude()
        if state is None:
            # This group writes no last checkpoint, but a periodic save may still be running.
            with saves.not_a_hang():
                self.wait_for_save()
            return
        with saves.not_a_hang():
            why_unsaved = self._write_last(state)
        if self._step_to_save is not None and self._rank == 0:
            if not why_unsaved and self._late_check is not None and self._late_check.problem:
                why_unsaved = (
                    f"it is missing where the job has begun, as {self._late_check.problem}"
                )
            self._failure = report_last_save(self._step_to_save, why_unsaved)

    def note_finished(self) -> None:
        step, writer, save = self._step_to_save, self._writer, self._latest_save
        if self._rank > 0 or step is None or writer is None or save is None or save.failure:
            return

        def mark() -> None:
            # Without the mark, another experiment is refused later, when its Manager ends.
            with contextlib.suppress(ConfigError):
                folder = files.step_folder(
                    writer.ownership.current_subfolder(may_claim=False), step
                )
                self._storage.write(f"{folder}/{files.FINISHED}", lambda _: None)

        if step == self._last_save_begun_step:
            with saves.not_a_hang():
                call_with_timeout(mark, bad_marks.TIMEOUT_S)

    def _write_last(self, state: Callable[[], Mapping[str, object]]) -> str:
        """Write the job's last checkpoint, unless it exists. Return why that has failed, or ""."""
        try:
            if self._has_save_to_begin:
                self._begin_regular_save(state(), is_last=True)
            self.wait_for_save()
            if self._should_save_again:
                self._rename_writer()
                self._begin_regular_save(state(), is_last=True)
        except NotCommitted as error:
            self.wait_for_save()
            return str(error)
        self.wait_for_save()
        return "" if self._latest_save is None else self._latest_save.failure

    def wait_for_save(self) -> bool:
        """Wait until this rank's latest save has ended. Return whether it has succeeded."""
        save = self._latest_save
        if save is None:
            return False
        # The save has a timeout of its own, so the agent need not end it.
        while not save.is_over:
            saves.ask_for_time()
            save.wait(WAIT_SLICE_S)
        return not save.failure

    @property
    def _should_save_again(self) -> bool:
        """Whether the job's final step has had only a periodic save, and that save has failed."""
        # A group of several ranks never saves again. Only rank 0 knows whether a save was
        # completed, and it cannot tell the others, since the group may have left the job by now.
        if self._ranks > 1 or self._step_to_save is None or self._latest_save is None:
            return False
        save = self._latest_save
        # A save that has timed out is not repeated: it may still be writing into this folder.
        return bool(save.failure) and not save.is_last and not save.has_timed_out

    def _rename_writer(self) -> None:
        """Give the Writer a new name, so that the next save uses new file names.

        A save that has reported an error may still have left a complete checkpoint. A second save
        of the same step must not overwrite those files.
        """
        assert self._writer is not None
        name = files.digest_of(self._writer.name.encode())
        self._writer = dataclasses.replace(self._writer, name=name)

    @property
    def _has_save_to_begin(self) -> bool:
        """Whether this group writes the checkpoints, and has begun no save of its newest step."""
        return self._step_to_save is not None and self._step_to_save != self._last_save_begun_step

    def _begin_regular_save(self, state: Mapping[str, object], *, is_last: bool) -> None:
        """Begin a periodic save, or with `is_last` the job's final one."""
        assert self._step_to_save is not None
        assert self._writer is not None
        exchange = self._exchange_for(self._writer, self._step_to_save, is_last=is_last)
        copy = StateCopy(
            state, self._engine.registry, self._rank, is_last=is_last, exchange=exchange
        )
        self._begin_save(self._writer, self._step_to_save, copy, is_last=is_last)

    def _exchange_for(
        self, writer: Writer, step: int, *, is_emergency: bool = False, is_last: bool = False
    ) -> Exchange | None:
        """Return how the ranks compare their tensors for this save, if they hold copies.

        Ranks that hold shards or stages have few tensors in common, and a pipeline's stages may
        come here only one after the other.
        """
        if not self._engine.checkpoint_tools().has_copies:
            return None
        if is_last:
            # The ranks are no longer connected, and copy only one tensor at a time. They still
            # need checksums, since another rank may have begun this save as a periodic one.
            return lambda _: Posted()
        rank_exchange = self._engine.checkpoint_tools().exchange
        assert rank_exchange is not None
        name = f"slices {writer.name} {step}"
        return functools.partial(rank_exchange.post, name, is_emergency=is_emergency)

    def _begin_save(self, writer: Writer, step: int, copy: StateCopy, *, is_last: bool) -> None:
        # The previous save may still run, for example when the job ends. The new save then gets the
        # running save as `previous`, and waits for it.
        previous = self._latest_save
        if previous is not None and previous.is_over:
            self._timeouts_in_a_row = self._timeouts_in_a_row + 1 if previous.has_timed_out else 0
            previous = None
        default_s = TIMEOUT_BASE_S + copy.size / TIMEOUT_BYTES_PER_S
        default_s *= 2 ** min(self._timeouts_in_a_row, TIMEOUT_DOUBLINGS_MAX)
        # A checkpoint is *unproven* until the groups have found their weights equal at a later
        # step. No such comparison follows the job's last checkpoint.
        unproven: frozenset[int] = frozenset()
        if not is_last:
            mark_as_bad = functools.partial(bad_marks.mark_as_bad, self._storage, writer.ownership)
            unproven = self._engine.checkpoint_tools().prove(step, mark_as_bad)
        if writer.pruner is not None:
            writer.pruner.unproven = unproven
        self._last_save_begun_step = step
        self._latest_save = BackgroundSave(
            writer,
            self.saved_job,
            step,
            copy,
            timeout_s=self._timeout_s or default_s,
            previous=previous,
            is_last=is_last,
            on_complete=self._note_saved,
            on_failure=self._note_failed,
        )
        self._latest_save.start()

    def _note_saved(self, started_at: float) -> None:
        self.saved_at = started_at
        self.failed_save = None

    def _note_failed(self, started_at: float, why: str) -> None:
        self.failed_save = started_at, shown_failure(why)

    # ---- for emergency saves: the protocol `EmergencySaveWriter` in engine/state/live_state.py

    def elect(self, step: int, position: int) -> Election:
        assert self._elections is not None
        return self._elections.run(step, position)

    def begin_rescue(self, step: int, reading: Reading) -> None:
        assert self._writer is not None
        # Rank 0 has waited for its previous save, so nobody needs another rank's part of that.
        if self._latest_save is not None:
            self._latest_save.cancel()
            self._latest_save = None
        # An earlier save of this step may have left files, so each emergency save gets a new name.
        self._emergency_saves_begun += 1
        name = files.digest_of(f"{self._writer.name} {self._emergency_saves_begun}".encode())
        writer = dataclasses.replace(self._writer, name=name, pruner=None)
        exchange = self._exchange_for(writer, step, is_emergency=True)
        try:
            with reading as state:
                copy = StateCopy(
                    state, self._engine.registry, self._rank, is_last=False, exchange=exchange
                )
            self._begin_save(writer, step, copy, is_last=False)
        except Exception as error:
            # The script's own `state_dict` functions run here, and may raise anything.
            log.exception("the checkpoint of step %d was not written", step)
            self._note_failed(time.monotonic(), f"{type(error).__name__}: {error}")

    def end_rescue(self, step: int, *, is_saved: bool) -> None:
        if self._rank == 0:
            assert self._elections is not None
            self._elections.withdraw()
        # A follower's part of an emergency save that has failed on rank 0 is not needed any more.
        if self._latest_save is not None:
            self._latest_save.cancel()
        self._latest_save = None
        self._last_save_begun_step = step if is_saved else None


def shown_failure(why: str) -> str:
    """Return the reason for a failed save as the status and a notification may show it."""
    return without_login(why)[:FAILURE_CHARS_MAX]


def _check_duration(name: str, value: object, maximum: float) -> None:
    is_number = isinstance(value, numbers.Real)
    if value is not None and not (is_number and 0 < value <= maximum):  # type: ignore[operator]
        raise ConfigError(f"{name}={value!r} must be more than 0, and at most {maximum:g}")

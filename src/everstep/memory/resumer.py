"""Begins one training on one rank, and resumes it if there is a checkpoint.

This file knows no loop and no loader. The script's loops (outermost_loop.py) and the trainers'
adapters use it in the same way, on all ranks:

    resumer = Resumer.open(options, bounds)       # None if nothing can be saved
    resumer.restore(loader)                       # optional, with `resumer.new_loader(objects)`
    session, resume = resumer.begin(objects, bounds)
    if resume is not None:
        resume.load()                             # optional, as often as needed on the way
        resume.complete()                         # at `resume.position`, or else
        resume.complete_after_loop()              # if the loop has no step left
    ...                                           # the session follows the training
    resumer.finish()                              # in any case

`bounds` is the range of the outermost loop. After `restore`, none of the script's code may run
between `begin` and the next load. The rules are in core/memory/choice.py and plan.py.
"""

import contextlib
import dataclasses
import time
import weakref
from collections.abc import Callable, Collection
from typing import ClassVar

import msgspec

from everstep.core.memory import messages
from everstep.core.memory.choice import (
    STAGE_IS_COMPLETE,
    Bounds,
    ResumeAction,
    Situation,
    why_finished,
)
from everstep.core.memory.history import StagePhase
from everstep.core.memory.parts import CheckpointId
from everstep.core.memory.plan import (
    Load,
    ResumeFacts,
    ResumePlan,
    Source,
    plan_resume,
    what_to_load,
)
from everstep.errors import ConfigError, RecoveryFailed, TrainingFinished
from everstep.memory.broken_weights import check_after_failure
from everstep.memory.checks.step_check import Proofs
from everstep.memory.errors import (
    directory_error,
    failing_with_peers,
    finished_error,
    report_failed_attempt,
)
from everstep.memory.loaders.context import has_other_counters
from everstep.memory.loaders.shield import shield_loader_workers
from everstep.memory.loaders.splits import Checksums
from everstep.memory.memory_session import LoopView, MemorySession
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.connect import connect
from everstep.memory.options import Options
from everstep.memory.resuming import agreement
from everstep.memory.resuming.loader import CheckpointLoader
from everstep.memory.resuming.schedule_resume import BatchAdaptation
from everstep.memory.resuming.stored import complete_pending_rollback
from everstep.memory.resuming.wrong_resume import WrongResume
from everstep.memory.script_state import ScriptState
from everstep.memory.skipping.skips import check_max_skips
from everstep.memory.stage import OTHER_LOOPS, Stage
from everstep.monitor.file_writes import WRITES
from everstep.monitor.saves import not_a_hang
from everstep.running_function import RUNNING, at_early_end
from everstep.settings.worker_environment import memory_server_address
from everstep.state.batch_checksum import UNKNOWN
from everstep.state.found.found_state import Resume
from everstep.state.object_settings import Setting
from everstep.state.objects import Objects
from everstep.state.random_state import set_states

_NO_RESTARTS = (
    "a failed worker ends this job, and its in-memory checkpoints are lost with it. Pass "
    "--max-restarts to `everstep run`, or `directory=` to es.MemoryCheckpointer"
)
_NO_OWN_RESUME = (
    "the job keeps failing at the same place, and the script has not resumed by itself: its loop "
    "would begin at the start again. So a restart uses the checkpoint in {} as before"
)
_OWN_RESUME_IS_BEHIND = (
    "the script's own resume is no further than the checkpoint in {}, so the workers restart and "
    "load that"
)
_OTHER_SPLIT = "the script has split its data differently, so the resume restores the indices of {}"
_LOST_SPLIT = (
    "the script has split its data differently into {}, which is too large for a checkpoint. Seed the "
    "split as the last job did"
)
_STARTS_BEYOND = (
    "the script's loop starts at {:,}, which the directory's last job cannot have reached"
)
_OWN_RESUME_STANDS = (
    "{}. So the training resumes there, and the directory's checkpoints are set aside. None is "
    "deleted, and `everstep rollback` brings one back"
)
_FILES_ARE_STORED = (
    ". The setup has overwritten files, and allow_finished=True puts back those that the loop had "
    "written"
)
_NO_STEP_LEFT = (
    "this training has finished, since no step is left after its stored step {:,} with this {}. "
    "Pass another directory for a new training, or allow_finished=True to load this one and run the "
    "code after its loop"
)


class Resumer:
    """Takes one training from the script's setup into its loop. Create it with `open`."""

    # This is the one that has most recently loaded or trained any objects.
    latest: ClassVar[weakref.ref[Resumer] | None] = None

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        parts = stage.parts
        self.saved_step = parts[0].checkpoint.step if parts else 0
        self._replicas = agreement.Replicas(stage.agent, stage.peers, stage.choice, parts)
        self._has_discarded = False
        # `begin` hands the connections and the stage's hooks over to the session.
        self._at_finish = contextlib.ExitStack()
        self._at_finish.callback(stage.at_finish.close)
        self._at_finish.callback(stage.peers.close)
        self._at_early_end = contextlib.ExitStack()

    @classmethod
    def open(
        cls, options: Options, bounds: Bounds | None = None, *, has_discarded: bool = False
    ) -> Resumer | None:
        """Meet the other ranks, and choose a checkpoint. Return None if nothing is to be saved.

        Pass no `bounds` if they depend on whether the script resumes by itself.
        """
        agent = AgentClient(memory_server_address(), options.name)
        with failing_with_peers(), not_a_hang(), contextlib.ExitStack() as on_error:
            if (connected := connect(agent, options)) is None:
                return None
            node, peers = connected
            met_at = time.monotonic()
            on_error.callback(peers.close)
            at_early_end(lambda error: report_failed_attempt(agent, peers.rank, error))
            check_max_skips(options, agent, node)
            situation = Situation(
                world_size=peers.world_size,
                bounds=bounds,
                directory=options.directory,
                allows_finished=options.allow_finished,
                is_restart=node.is_restart,
                has_discarded=has_discarded,
                is_resizable=options.resizable,
            )
            try:
                choice, parts = agreement.begin(agent, peers, options, situation)
                if choice.action is ResumeAction.REFUSE:
                    is_finished = bounds is not None and why_finished(choice, bounds)
                    why = choice.reason + (
                        _FILES_ARE_STORED if is_finished and WRITES.overwritten else ""
                    )
                    raise (TrainingFinished if is_finished else ConfigError)(why)
            except ConfigError as error:
                refuse = finished_error if isinstance(error, TrainingFinished) else directory_error
                refusal = refuse(agent, options, str(error))
                peers.barrier()
                raise refusal from None
            if peers.all_reduce(bool(options.directory), max):
                # The job keeps its first directory, whichever the script names now.
                options = dataclasses.replace(options, directory=choice.history.directory)
            # SKIP is for a complete stage with an empty loop. DISABLE means that the job has turned
            # in-memory checkpoints off, as for lack of host memory.
            if choice.action in (ResumeAction.SKIP, ResumeAction.DISABLE):
                return None
            # RUNNING is empty except within an `es.restartable` function.
            if not (node.allows_restarts or options.directory or RUNNING):
                agent.warn(_NO_RESTARTS)
            options = dataclasses.replace(options, accepted_step=node.accepted_step)
            resumer = cls(Stage(options, agent, peers, choice, parts, node))
            resumer._read_record(met_at)
            on_error.pop_all()
        return resumer

    def _read_record(self, met_at: float) -> None:
        """Begin to report progress to the agent, and read the checkpoint's record, if any.

        `met_at` is when the ranks had connected. The time since then counts as restoring.
        """
        stage = self.stage
        stage.progress.open(stage.choice.reached if stage.parts else 0, met_at)
        stage.at_finish.callback(stage.progress.close)
        stage.agent.tell(messages.TrackProgress(stage.rank), stage.progress.descriptor)
        at_early_end(self._on_early_end)
        if stage.options.saves_at_stop:
            shield_loader_workers()
        stage.skips.load(stage.record.skips if stage.parts else None, self.saved_step)
        stage.succession.begin(stage.record.succession if stage.parts else None)

    def new_loader(self, objects: Objects) -> CheckpointLoader:
        """Take the script's objects, once, before anything is loaded into them."""
        stage = self.stage
        stage.schedule.adopt(objects)
        # Frozen weights may differ each time if they come from a checkpoint of the script's own, or
        # from an earlier stage.
        if not stage.schedule.edits.has_script_loaded and Resumer.latest is None:
            stage.succession.note_weights(objects)
        if stage.is_resuming:
            stage.succession.check_experiment()
        return CheckpointLoader(stage, objects)

    def restore(self, loader: CheckpointLoader) -> bool:
        """Load the objects before the loop. Return False if there is no checkpoint."""
        stage = self.stage
        if not stage.is_resuming:
            return False
        stage.sizes.prepare(loader.live.objects)
        stage.progress.update(phase=StagePhase.RESUMING)
        self.note_use()
        loader.restore()
        # The script waits for the load, so the replicas do not compete with it.
        self._replicas.start()
        stage.schedule.note_restored()
        stage.progress.update(phase=StagePhase.SETUP)
        return True

    def leave_resume_to_script(self, why: str) -> None:
        """Give up the chosen checkpoint. `begin` then sets all checkpoints aside."""
        stage = self.stage
        if stage.rank == 0:
            stage.agent.tell(messages.LogOnce(_OWN_RESUME_STANDS.format(why), is_warning=True))
        self._has_discarded = True
        stage.is_resuming = False
        stage.sizes.end_resize()

    def begin(
        self,
        objects: Objects,
        bounds: Bounds,
        module: str | None = None,
        loader: CheckpointLoader | None = None,
    ) -> tuple[MemorySession, PendingResume | None] | None:
        """Enter the outermost loop. Without a resume, the session has started saving.

        `module` names the script's module that has the loop, and is None under a trainer. Pass the
        `loader` that `restore` has got, if any.

        Return None, and finish, if the loop is empty and its stage is complete, unless the objects
        still have the state that `restore` has given them.
        """
        stage = self.stage
        self._replicas.start()
        was_restored = loader is not None and loader.has_restored
        starts_later = stage.choice.has_own_resume(bounds) and not was_restored
        if stage.is_resuming and not was_restored:
            is_beyond = (
                stage.rank == 0 and starts_later and stage.succession.is_out_of_reach(bounds.start)
            )
            if stage.any_rank(is_beyond):
                self.leave_resume_to_script(_STARTS_BEYOND.format(bounds.start))
        stage.schedule.begin(bounds, is_beyond_start=starts_later and stage.is_resuming)
        stage.at_finish.callback(stage.schedule.close)
        loader = loader or self.new_loader(objects)
        if stage.is_resuming:
            stage.sizes.prepare(objects)
        self._settle_load(bounds, starts_later=starts_later)

        # Another stage's checkpointer may have loaded or trained the objects since `restore()`.
        are_objects_restored = Resumer.latest is not None and Resumer.latest() is self
        if bounds.is_empty and stage.choice.is_stage_complete and not are_objects_restored:
            stage.agent.tell(messages.LogOnce(f"nothing is restored, since {STAGE_IS_COMPLETE}"))
            self.finish()
            return None
        self.note_use()

        script = None
        if module is not None:
            script = ScriptState(stage.agent, stage.options, stage.choice, stage.rank, module)
        found_schedulers = dict if script is None else script.schedulers
        stage.sizes.begin(objects, found_schedulers, is_resuming=stage.is_resuming)
        if not stage.is_resuming and (starts_later or stage.parts):
            stage.skips.forget()
        may_skip = stage.options.max_skips > 0
        stage.agent.tell(messages.EnterLoop(bounds, stage.skips.known, may_skip))
        stage.progress.update(phase=StagePhase.RESUMING, is_unfinished=True)
        step = self.saved_step if stage.is_resuming else 0
        session = MemorySession(stage, loader, script, step, self._replicas.finish)

        self._restore_splits(session)
        stage.start.compare(
            objects,
            stage.record.start if stage.is_resuming else None,
            is_resuming=stage.is_resuming,
        )
        resume = None
        if stage.is_resuming:
            facts = self._facts(session, bounds, starts_later=starts_later)
            resume = PendingResume(self, session, facts, bounds, are_objects_restored)
            loader.edits.has_own_resume = not resume.plan.is_setup_unchanged
        stage.start.settle(resume.plan if resume else None)
        if resume and resume.plan.refuses_other_split and (names := session.splits.unrestorable):
            resume.wrong.refuse(_LOST_SPLIT.format(", ".join(names)))
        session.watch()
        self._at_finish.pop_all()
        self._at_finish.callback(session.finish)
        self._at_early_end.callback(session.join)
        if resume is None:
            session.start_anew(bounds.steps_before or 0)
        return session, resume

    def _settle_load(self, bounds: Bounds, *, starts_later: bool) -> None:
        """Agree on whether the chosen checkpoint is still to be used. Raise if the attempt ends."""
        stage = self.stage
        choice = stage.choice
        has_discarded = stage.any_rank(self._has_discarded)
        starts_later = choice.needs_own_resume and stage.any_rank(starts_later)
        match what_to_load(choice, bounds, has_discarded=has_discarded, starts_later=starts_later):
            case Load.NOTHING:
                self.discard()
                stage.choice = msgspec.structs.replace(
                    choice, action=ResumeAction.START, checkpoint=None, finished=None
                )
                stage.is_resuming = False
            case Load.OWN_CHECKPOINT:
                self.discard()
            case Load.RESTART:
                is_outdated = choice.stored_loop_number is not None
                text = _OWN_RESUME_IS_BEHIND if is_outdated else _NO_OWN_RESUME
                raise RecoveryFailed(text.format(stage.options.directory or "memory"))
            case Load.REFUSE:
                raise directory_error(stage.agent, stage.options, choice.reason)
            case Load.FINISHED:
                if stage.is_resuming and choice.left_at is None:
                    stage.files.restore(stage.record.files, self.saved_step)
                raise stage.finished(why_finished(choice, bounds))

    def _facts(self, session: MemorySession, bounds: Bounds, *, starts_later: bool) -> ResumeFacts:
        stage = self.stage
        saved = stage.record
        choice = stage.choice
        script = session.script
        edits = session.loader.edits
        source = Source.UNKNOWN
        if script is not None and saved.script_checksum is not None:
            source = Source.SAME if saved.script_checksum == script.checksum else Source.EDITED
        command = stage.schedule.command(script)
        return ResumeFacts(
            is_stored=choice.action is ResumeAction.LOAD,
            is_other_job=edits.is_from_other_job,
            is_rolled_back=choice.history.rollback_generation > 0,
            source=source,
            has_other_options=edits.has_other_options,
            has_other_command=saved.schedule is None or saved.schedule.command != command,
            has_other_ranks=stage.sizes.resize is not None,
            was_restored=session.loader.has_restored,
            starts_later=starts_later,
            has_other_counters=script is not None
            and has_other_counters(session.objects, bounds.start, saved.position),
            is_stage_complete=choice.is_stage_complete,
            is_last_save=saved.is_last,
            has_got_further=choice.reached > self.saved_step,
            has_other_draws=stage.start.has_other_draws,
            has_other_values=stage.start.has_other_values,
        )

    def _restore_splits(self, session: MemorySession) -> None:
        stage = self.stage

        def common(own: Checksums) -> Checksums:
            with failing_with_peers():
                equal = stage.peers.all_reduce(
                    own, lambda a, b: dict(a.items() & b.items()), Checksums
                )
            return equal if stage.peers.world_size > 1 else {}

        if names := session.splits.begin(stage.record.splits if stage.is_resuming else (), common):
            stage.agent.tell(messages.LogOnce(_OTHER_SPLIT.format(", ".join(names))))

    def note_use(self) -> None:
        """Note that this stage is about to load or train the objects."""
        Resumer.latest = weakref.ref(self)

    def discard(self) -> None:
        """Before `begin`, reject all checkpoints so far. One rank may call this alone."""
        self._has_discarded = True
        self.stage.agent.tell(messages.Discard(CheckpointId(self.stage.choice.generation)))

    def finish(self) -> None:
        self._at_finish.close()

    def _on_early_end(self, error: BaseException) -> None:
        """End the background thread, since `es.restartable` is about to call the script again."""
        check_after_failure(error)
        self.stage.peers.close()
        self.finish()
        self._at_early_end.close()


class PendingResume:
    """Carries out a resume, while the loop makes its way to the checkpoint's position."""

    def __init__(
        self,
        resumer: Resumer,
        session: MemorySession,
        facts: ResumeFacts,
        bounds: Bounds,
        are_objects_restored: bool,
    ) -> None:
        self._resumer = resumer
        self._stage = stage = resumer.stage
        self._session = session
        self._loader = session.loader
        self._saved = stage.record
        self._bounds = bounds
        self._are_objects_restored = are_objects_restored
        # These are the loop's own bytes, from its LoopView at the save.
        self.position = stage.record.position
        self.was_restored = facts.was_restored
        self.plan: ResumePlan = plan_resume(facts)
        checksum = session.script.checksum if session.script else 0
        self.wrong = WrongResume(stage.agent, stage.options, stage.choice, checksum)

    def expect_variables(self, script: ScriptState) -> None:
        """Call this before any load, once the session follows the script's variables."""
        self._stage.schedule.undo_late_schedulers(self._saved.schedule_record())
        self._loader.find_changes(self.plan, are_objects_restored=self._are_objects_restored)
        self.pass_record(script)

    def pass_record(self, script: ScriptState) -> None:
        """Tell the search which variables the checkpoint has."""
        resize = self._stage.sizes.resize
        resume = Resume(
            record=self._saved.found,
            has_own_resume=not self.plan.is_setup_unchanged,
            was_restored=self.was_restored,
            is_wanted=bool if resize is None else resize.wanted_variables(),
        )
        script.expect(resume, lambda: self._session.step)

    def load(self, without: Collection[object] = (), *, has_all_variables: bool = False) -> None:
        """Load the objects, except for those in `without`, which the caller restores itself."""
        self._resumer.note_use()
        self._stage.files.restore(self._saved.files, self._session.step)
        self._loader.load(without, self._session.script, has_all_variables=has_all_variables)

    def complete(
        self,
        without: Collection[object] = (),
        batch_checksum: int = UNKNOWN,
        *,
        read_changes: bytes = b"",
        about_other_batches: messages.LogOnce | None = None,
        apply_changes: Callable[[], list[Setting]] = list,
        adaptation: BatchAdaptation | None = None,
    ) -> None:
        """Put everything as it was at the save, and begin to check the next step.

        - `batch_checksum`: that of the next batch, if it was read.
        - `read_changes`: what that read has changed (loaders/read_changes.py).
        - `about_other_batches`: a different batch gets this line in place of a warning.
        - `apply_changes`: may change settings after the load, and returns them.
        - `adaptation`: what a trainer's adapter has done about another global batch.
        """
        stage = self._stage
        session = self._session
        saved = self._saved
        plan = self.plan
        has_other_batches = stage.sizes.has_other_batches
        resize = stage.sizes.resize
        ranks_ratio = 1.0 if resize is None else resize.former_size / stage.peers.world_size

        self._load_finally(without, read_changes)
        if (variables := session.variables) is not None:
            why_incomplete = saved.why_incomplete if plan.refuses_incomplete else ""
            if why := variables.finish_resume(why_incomplete, plan, is_resized=resize is not None):
                self.wrong.refuse(why)
            elif plan.keeps_refusal:
                variables.lacked = saved.why_incomplete
        record = saved.schedule_record()
        stage.schedule.complete_load(record, self._loader.overrides() + apply_changes())
        if plan.applies_edits:
            stage.schedule.apply_edits(record, plan, adaptation or BatchAdaptation(), ranks_ratio)
        stage.succession.check_trial(has_other_rate=stage.schedule.has_other_rate)
        stage.succession.protect_start(is_edited=stage.schedule.is_edited)

        if self._loader.keeps_changes or has_other_batches or stage.skips.changes_next_steps:
            # With other settings or data, the next steps cannot be compared with their first execution.
            session.saver.report(None)
        else:
            script = session.script
            lost_times = script.found.lost_times if script and script.found else ()
            comparison = script.comparison if script else None
            proofs = Proofs(plan, self.wrong, comparison, lost_times, stage.options.restore)
            check = session.checks.compare(stage.parts[0], proofs)
            check.about_other_batches = about_other_batches
            check.note_start(saved.integers, session.integers())
            check.note_batch(saved.batch_checksum, batch_checksum)
        # After a resize, the tensors also have the shards of other ranks.
        session.start_saving(saved.finite_names if resize is None else None, saved.began_infinite)
        # As the first save of this process, this only measures the state.
        loop = LoopView(
            position=saved.position,
            steps_in_epoch=saved.steps_in_epoch,
            sources=without,
            batch_checksum=batch_checksum,
        )
        session.save(loop)

    def complete_after_loop(self) -> None:
        """Load the state for the code after a loop that has no step left, if that is allowed."""
        stage = self._stage
        session = self._session
        if not stage.options.directory:
            raise stage.mismatch(OTHER_LOOPS)
        if self.plan.refuses_no_step and not stage.options.allow_finished:
            stage.files.restore(self._saved.files, session.step)
            raise stage.finished(_NO_STEP_LEFT.format(session.step, self._bounds.stop_name))
        self._load_finally((), b"")
        stage.schedule.complete_load(self._saved.schedule_record(), self._loader.overrides())
        if self.plan.are_edits_meant and (edits := stage.schedule.edits.describe_edits()):
            stage.agent.warn(f"no step is left, so these edits have had no effect: {edits}")
        stage.any_rank(False)
        complete_pending_rollback(stage.agent, stage.peers, stage.options, stage.choice)
        session.first_step = session.step
        stage.agent.tell(messages.LogOnce("no step is left, so the code after the loop runs"))

    def _load_finally(self, without: Collection[object], read_changes: bytes) -> None:
        stage = self._stage
        stage.skips.show_no_data()
        self._resumer.note_use()
        stage.files.restore(self._saved.files, self._session.step)
        self._loader.load(
            without, self._session.variables, is_final=True, read_changes=read_changes
        )
        set_states(self._session.objects.generators(), stage.sizes.resume(self._saved))
        stage.is_resuming = False
        self._loader.keep_if_incomplete(self._session.variables)

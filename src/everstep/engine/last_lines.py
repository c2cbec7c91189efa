"""Tells the agent where the script's training ends, and keeps the final state for its last lines.

A script goes on after its loop: it tests the model, and exports it. If those *last lines* fail, all
groups start again (core/lighthouse/completion.py), and must then find the training done. So one
group, the *keeper*, copies its state into its agent's memory when the training ends. That is not
the main group, unless it is alone: the main group's node is the one whose loss would matter.

The copy is made where the script's first loop runs out, before the last lines can change the
weights. A script with further loops, or with a `break`, is copied when its Manager ends.

When the lighthouse ends a job that has no Checkpointer, the group that leaves last makes such a
copy too. Its agent writes that to the disk.
"""

import itertools
import logging

from everstep.collectives.torch_private.loader_errors import is_from_data_loader
from everstep.core.loop.position import Position
from everstep.core.rendezvous.node_messages import FinalState
from everstep.core.restarts.script_note import Rerun
from everstep.engine import final_state
from everstep.engine.divergence.comparison import Comparison
from everstep.engine.divergence.fingerprint import Fingerprint
from everstep.engine.joining.held_state import KeptStart
from everstep.engine.loop.listeners import DecidedStep, Listener
from everstep.engine.participant import Participant
from everstep.engine.ranks.rank_layout import RankLayout
from everstep.engine.state.live_state import LiveState
from everstep.errors import GroupDrained, first_line
from everstep.monitor import agent_notes, saves
from everstep.monitor.error_file import is_failure
from everstep.net.memory_file import free_memory_bytes
from everstep.recovery import Snapshot
from everstep.recovery.sharded import Meshes
from everstep.settings.worker_environment import final_state_paths, rerun_word

# The copy may take this share of the free host memory. The last lines may need some too.
FREE_MEMORY_SHARE = 0.5

_NOT_KEPT = (
    "the final state cannot be kept in host memory, so a failure after the loop would end the "
    "job: %s"
)

log = logging.getLogger("everstep")

_managers_started = itertools.count(1)


class LastLines(Listener):
    """Lives as long as the Engine. Only the training thread calls it."""

    def __init__(
        self,
        participant: Participant,
        live_state: LiveState,
        rank_layout: RankLayout,
        comparison: Comparison,
    ) -> None:
        self._participant = participant
        self._live_state = live_state
        self._rank_layout = rank_layout
        self._comparison = comparison
        # The agent's files for this rank and for the node's first one. None without such an agent.
        self._paths: tuple[str, str] | None = None
        self.rerun = Rerun.NO
        # A script that starts again meets its first Manager first, so only that one's state fits.
        self._is_first_manager = False
        # The script has called `es.init_process_group()`, so its main rank is rank 0.
        self._has_world = False
        # A trainer resumes by itself, and then trains no step too many.
        self.is_of_trainer = False
        self._follows_job = False
        # A signal handler sets this.
        self.was_signalled = False
        self._loops_ended = 0
        # A loop has ended, and no step has committed since. The fields below describe that end.
        self.is_after_loop = False
        self.has_run_out = False
        self._weights_after_loop: Fingerprint | None = None
        self._place_after_loop: Position | None = None
        self._final_state = FinalState.NONE
        self._has_copied = False
        # The lighthouse has ended the job, and the agent will write this group's copy to the disk.
        self.is_kept_for_failed_job = False

    @property
    def can_rerun(self) -> bool:
        """Whether an agent would start the job again if its last lines failed."""
        return self._paths is not None

    # ---- the start

    def session_begins(self) -> None:
        self._paths = final_state_paths()
        self._is_first_manager = next(_managers_started) == 1
        if self._is_first_manager:
            self.rerun = Rerun(rerun_word())
        else:
            self.training_goes_on()
        held = self._participant.session.recovery.held
        if self.rerun is Rerun.WITH_FETCHED:
            held.kept = KeptStart(0, read=None)
        elif self.rerun is Rerun.WITH_KEPT and self._paths is not None:
            held.kept = KeptStart(final_state.step_in(self._paths[0]), self._read)

    def belongs_to_trainer(self) -> None:
        self.is_of_trainer = True

    def note_signal(self) -> None:
        self.was_signalled = True

    def world_begins(self) -> None:
        self._has_world = True
        # Only automatic and numbered groups have a name that says their ranks.
        name = self._participant.settings().replica_group_id
        is_numbered = name == str(self._participant.numbers.job_ranks().group_number)
        self._note(needs_group_zero=is_numbered, is_main=self._is_main())

    def _read(self) -> dict[str, object]:
        assert self._paths is not None
        own, first = self._paths
        make_sharded = Meshes(self._live_state.save()).build
        state = final_state.read(own, make_sharded)
        if own != first and self._rank_layout.copies_of_all() is not None:
            return final_state.read(first, make_sharded) | state
        return state

    # ---- the loop

    def epoch_begins(self, loop: int, epoch: int) -> None:
        self._note(has_joined=True, place=(loop, epoch))

    def loop_runs_out(self) -> None:
        """Note that a loop has come to its end."""
        if not self._participant.is_running or self.has_run_out:
            return
        self.loop_is_left(None)
        self.has_run_out = True
        self._loops_ended += 1
        if self._loops_ended == 1:
            self._copy_if_keeper()
        self._note_end(has_run_out=True)

    def loop_is_left(self, place: Position | None) -> None:
        """Note the weights with which a range loop ends, by `break` or by an exception."""
        if self.is_after_loop:
            return
        self.is_after_loop = True
        self._place_after_loop = place
        if self._paths is not None and self._is_keeper():
            step = self._participant.known_step()
            self._weights_after_loop = Fingerprint(self._comparison.parameters_in(step))

    def step_decided(self, step: DecidedStep) -> None:
        if step.result.committed and self.is_after_loop:
            self.training_goes_on()

    def training_goes_on(self) -> None:
        """Forget the end of the last loop, and free the copy that was made there."""
        self.is_after_loop = False
        self.has_run_out = False
        self._weights_after_loop = None
        self._place_after_loop = None
        self._final_state = FinalState.NONE
        self.rerun = Rerun.NO
        self._has_copied = False
        if self._paths is not None:
            self._clear()
        self._note(ended_at=None, has_run_out=False, final_state=FinalState.NONE)

    # ---- the end

    def manager_ends(
        self,
        error: BaseException | None,
        *,
        had_batch: bool,
        was_within_step: bool,
        follows_job: bool,
    ) -> None:
        """Tell the agent how the training has ended. `error` is the script's exception, if any."""
        self._follows_job = follows_job
        participant = self._participant
        view = participant.session.runtime.view()
        self._note(
            has_joined=view.holds_state or participant.commits > 0,
            is_main=self._is_main(),
            is_too_late=view.is_too_late,
            was_signalled=self.was_signalled,
        )
        if error is not None and is_failure(error):
            self._note(
                raised_in_step=participant.known_step(),
                had_batch=had_batch or is_from_data_loader(error),
                was_within_step=was_within_step,
            )
            # An exception within a range loop leaves that loop too.
            is_over = self.has_run_out
        else:
            is_over = not view.is_departing and not isinstance(error, GroupDrained)
        if is_over and view.holds_state:
            self._copy_if_keeper()
            self._note_end()
        elif self._would_lose_weights(error):
            self.is_kept_for_failed_job = self._copy_once()
        # The fingerprint would keep the model's memory from being freed.
        self._weights_after_loop = None

    def _would_lose_weights(self, error: BaseException | None) -> bool:
        """Return whether the job fails, and this group would write its last checkpoint if it could."""
        has_raised = error is not None and is_failure(error)
        if has_raised or self._live_state.has_checkpointer or not agent_notes.does_job_fail():
            return False
        view = self._participant.session.runtime.view()
        is_first = self._participant.participating_rank() == 0
        has_trained = view.holds_state and self._participant.commits > 0
        return is_first and has_trained and not view.others_stay

    def _note_end(self, **fields: object) -> None:
        step = self._participant.known_step()
        source = self._final_state
        if source is FinalState.NONE and self._resumes_by_itself():
            source = FinalState.SAVED
        self._note(
            has_joined=True, ended_at=step, is_main=self._is_main(), final_state=source, **fields
        )

    def _resumes_by_itself(self) -> bool:
        lineage = self._participant.session.runtime.view().lineage
        has_not_trained = lineage is not None and lineage.is_before_first_step
        has_checkpoints = self._live_state.has_checkpointer and self._follows_job
        return has_not_trained or has_checkpoints or self.is_of_trainer

    def _is_main(self) -> bool:
        if self._has_world:
            return self._participant.numbers.rank() == 0
        return self._participant.is_main()

    def _is_keeper(self) -> bool:
        """Return whether this is the second group of the last step, or its only one."""
        members = self._participant.main_rank.last_members
        if self._has_world:
            # Rank 0's group comes last in the quorum once it has returned.
            members = tuple(sorted(members, key=lambda member: member.replica_id != "0"))
        return self._participant.member() in members[:2][-1:]

    def _copy_if_keeper(self) -> None:
        if self._paths is not None and self._is_keeper():
            self._copy_once()

    def _copy_once(self) -> bool:
        """Copy the state to the agent, unless that was tried before. Return whether it is there."""
        if self._paths is None or self._has_copied:
            return False
        self._has_copied = True
        runtime = self._participant.session.runtime
        weights = self._weights_after_loop
        fits_last_lines = self._is_first_manager and weights is not None and weights.is_unchanged()
        try:
            with runtime.timekeeper.section("checkpoint"), saves.not_a_hang():
                self._copy(*self._paths)
        except Exception as error:
            # The script's own `state_dict` functions may raise anything, and its training is done.
            self._clear()
            runtime.log.warning(_NOT_KEPT, first_line(error))
            return False
        if fits_last_lines:
            self._final_state = FinalState.KEPT
        return True

    def _copy(self, own: str, first: str) -> None:
        state = self._live_state.save()
        if self._place_after_loop is not None:
            engines_part = state["everstep"]
            assert isinstance(engines_part, dict)
            engines_part["place"] = self._place_after_loop.state()
        writers = self._participant.ranks_per_group
        if self._rank_layout.copies_of_all() is not None:
            writers = 1
            if own != first:
                registry = self._live_state.registry
                copied = {*registry.modules, *registry.optimizers, *registry.wrapped_optimizers}
                state = {name: part for name, part in state.items() if name not in copied}
        snapshot = Snapshot.lend(state)
        needed = snapshot.total_bytes * writers
        if needed > FREE_MEMORY_SHARE * (free := free_memory_bytes()):
            raise MemoryError(f"it has {needed / 1e9:.1f} GB, and {free / 1e9:.1f} GB are free")
        final_state.write(own, self._participant.known_step(), snapshot)

    def _clear(self) -> None:
        assert self._paths is not None
        try:
            final_state.clear(self._paths[0])
        except OSError as error:
            # A worker in a container of its own may not see the agent's files.
            log.debug("the agent's file for the final state is out of reach: %s", error)

    def _note(self, **fields: object) -> None:
        self._participant.session.runtime.steps_file.note(**fields)

"""Copies the job's state to a joiner bit by bit, while the other members keep training.

Such a joiner is a learner, and copies from one donor (core/member/learners.py). It catches up in
three stages:

    entry    When it enters the quorum, it fetches all that its script needs to begin. It skips
             the large tensors if it has older values of them. It may have read those before it
             joined (first_weights.py), or kept them from an earlier time in the quorum.
    sweeps   A sweep goes through the large tensors once, in the background of one or more steps,
             and replaces the chunks that differ from the donor's. A replaced chunk normally stays
             current, since the joiner's optimizer steps with the same averaged gradients as the
             donor's. Some chunks do differ again, so a further sweep may follow.
    check    At a vote, while the members wait, the joiner compares its state with the donor's, and
             replaces what still differs. Once its own optimizer has stepped and a check finds all
             weights equal, the joiner is a full member, and contributes.

If a check has replaced weights and they differ again one step later, the group drops out: it
leaves the quorum, and fetches the whole state at its next entry.

fetching.py calls `enter`, and catch_up_hooks.py calls the methods of each step. The details of a
sweep are in sweep.py, and those of a check in state_check.py.
"""

import dataclasses
import time
from collections.abc import Sequence

from everstep.core.member.attempts import Beginning, Outcome
from everstep.core.member.learners import CatchUpStage, DropOutReason
from everstep.core.member.moves import Recover
from everstep.core.member.replica_events import DropOut
from everstep.core.recovery import RecoveryOutcome, RecoveryReport
from everstep.core.types import QuorumId
from everstep.errors import PeerLost, RecoveryFailed, RemoteProtocolError, first_line
from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.joining.background_fetch import BackgroundFetch
from everstep.replica_groups.engine.joining.catch_up_report import CatchUpReport
from everstep.replica_groups.engine.joining.fetch_watch import reporting_progress
from everstep.replica_groups.engine.joining.first_weights import FirstWeights
from everstep.replica_groups.engine.joining.serving import Moment, offer_key, roles_of
from everstep.replica_groups.engine.joining.sliced_fetches import SlicedFetches
from everstep.replica_groups.engine.joining.state_check import choose_unproven, differing_parts
from everstep.replica_groups.engine.joining.sweep import Sweep
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.recovery.pieces import Pieces, Repair, StateNotServed
from everstep.replica_groups.recovery.transport import Peer
from everstep.state.arrival import ChunkName
from everstep.state.fit import NAMED_MAX

# After one step, a difference of up to this many units of the weights' precision counts as mere
# rounding (rounding.py).
ROUNDINGS_MAX = 2.0
# The others' scripts may have registered an object during the training, such as a target network.
# The joiner's script gets this many steps to register that object too.
LACKING_STEPS_MAX = 100

_UNSETTLED = (
    "{path} differs from the other groups' again, one step after it was copied. Usually the "
    "script changes it using unregistered state, or its own counter or random numbers: call "
    "manager.register() for that state, and count with manager.current_step(). If that is not the "
    "cause, test this machine"
)
_LACKING = (
    "the other groups have created {names}, but this one has not: create it and call "
    "manager.register() before the first step, or as soon as manager.current_step() is at or past "
    "the step at which the others created it"
)


@dataclasses.dataclass
class _Progress:
    """The progress of one catch-up, from the entry until the rank is a full member or has left."""

    report: CatchUpReport
    # True if the state was *exact*, that is fully equal to the donor's, right after the most recent
    # check. Before the first check, this describes the state right after the entry.
    was_exact: bool
    # The current sweep, or None once the sweeps are over and only checks remain.
    sweep: Sweep | None
    # The entry has skipped nothing, not even the large tensors.
    entry_took_all: bool = False
    # The chunks that the most recent sweep has found equal to the donor's. A check may skip them.
    proven: set[ChunkName] = dataclasses.field(default_factory=set)
    # A check has had to *repair* this rank's weights: to replace some with the donor's.
    was_repaired: bool = False
    # This rank's optimizer has stepped since the entry, or since `was_repaired` was last set.
    has_stepped: bool = False
    # The number of checks at which this script lacked an object that the donor's script has.
    lacking_steps: int = 0


@dataclasses.dataclass(kw_only=True)
class Check:
    """One comparison of this rank's state with its donor's."""

    own_state: dict[str, object]
    pieces: Pieces
    # The script has registered no module and no optimizer. `pieces` then guesses that every large
    # tensor is a weight.
    are_weights_guessed: bool
    # This is None until the fetch has completed.
    donors_state: dict[str, object] | None = None


class CatchUp:
    """Fetches the state for one rank. Only the training thread calls it.

    `runtime` connects this process to the job, `state` is what the script has registered, and
    `comparison` knows whether the weights have to become equal.

    Each fetch from the donor uses one `Pieces` object, which is given a function that chooses
    chunks. A chosen chunk that differs from the donor's is fetched into this rank's tensors. The
    `Pieces` records which chunks were equal, and which were fetched.
    """

    def __init__(
        self,
        runtime: MemberRuntime,
        state: LiveState,
        comparison: Comparison,
        fetches: SlicedFetches,
        first_weights: FirstWeights,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._comparison = comparison
        self.fetches = fetches
        self.first_weights = first_weights
        self._progress: _Progress | None = None
        # The sweep's fetch that runs during the forward and backward passes of the current step.
        self._background_fetch: tuple[Pieces, BackgroundFetch] | None = None
        # This rank's tensors hold the job's values, though perhaps those of older steps. If so, an
        # entry may skip the large tensors.
        self.has_weights = False
        # The most recent entry has overwritten some of this rank's tensors.
        self.has_written = False
        # How far this rank has caught up, which it sends with its next vote: FETCHING during the
        # sweeps, CHECKING after them, and FULL once it may contribute.
        self.stage = CatchUpStage.FULL

    @property
    def is_inexact(self) -> bool:
        """Whether this rank is catching up, and its weights may still differ from the job's."""
        return self._progress is not None and not self._progress.was_exact

    # ---- the entry

    def enter(self, move: Recover, donor: Peer, key: str) -> tuple[dict[str, object], str]:
        """Fetch what the script needs to begin. Return the state to load, and a text for the log.

        If the fetch fails or is interrupted, the error of `Fetching.run` is raised.
        """
        runtime = self._runtime
        began_at = time.monotonic()
        first_weights = self.first_weights
        has_weights = self.has_weights or first_weights.is_fetched
        # `needs_all_at_once` is set if an earlier catch-up could not keep the weights equal.
        takes_all = not has_weights or runtime.view().needs_all_at_once

        # `Pieces` calls this once the donor has said which chunks its state has.
        def choose(pieces: Pieces) -> Sequence[int]:
            all_chunks = range(pieces.chunk_count)
            if takes_all:
                return all_chunks
            # A bulk chunk can be left to the sweeps.
            return [index for index in all_chunks if not pieces.is_bulk(index)]

        # `roles` tells which tensors are weights, and which are a weight's optimizer state.
        roles = roles_of(self._state.registry)
        # `first_weights` may have fetched tensors that the script has not created yet, such as an
        # optimizer's moments. These *unplaced* tensors need not be fetched again.
        pieces = Pieces(
            self._state.save(), roles, choose, reusable_regions=first_weights.unplaced_tensors
        )
        runtime.log.debug("recovering step=%d from=%s", move.lineage.step, donor.name)
        template = RecoveryReport(
            quorum_id=move.quorum.id, step=move.lineage.step, transport="http"
        )
        report = CatchUpReport(runtime, template, began_at)
        progress = self._progress = _Progress(report, was_exact=False, sweep=None)
        fetch = self.fetches.read(donor.address, key, pieces)
        try:
            with (
                runtime.fetching(fetch, move.quorum.id),
                reporting_progress(
                    template, {donor.address: donor.name}, fetch.report, report.show_entry
                ),
            ):
                state = fetch.run()
        finally:
            self.has_written = bool(pieces.fetched)
        first_weights.unplaced_tensors = {}
        self.has_weights = True
        report.sent_bytes = sum(fetch.report.bytes_from.values())
        skipped_chunk_count = pieces.chunk_count - len(choose(pieces))
        progress.entry_took_all = skipped_chunk_count == 0
        progress.was_exact = progress.entry_took_all
        progress.sweep = None if progress.entry_took_all else Sweep()
        summary = (
            f"step={move.lineage.step} from={donor.name} "
            f"fetch_ms={(time.monotonic() - began_at) * 1e3:.1f} "
            f"bytes={fetch.report.total_bytes} sent={report.sent_bytes} catching_up=yes"
        )
        return state, summary

    # ---- a step

    def step_begun(self, begun: Beginning, donor_address: str) -> None:
        """Continue the sweep on a background thread, during the forward and backward passes."""
        assert self._progress is not None
        assert begun.quorum_id is not None
        sweep = self._progress.sweep
        self.stage = CatchUpStage.FETCHING if sweep is not None else CatchUpStage.CHECKING
        # The donor offers its state during the passes only if this group has asked for that, by
        # sending FETCHING with the previous vote. A group sends FETCHING if any of its ranks has a
        # sweep to do. `begun.learners` holds the stage that each learner has sent.
        place_in_quorum = begun.rank
        group_stage = begun.learners[place_in_quorum]
        if group_stage is not CatchUpStage.FETCHING:
            return
        # `save` calls the script's `state_dict()`, which may be a collective of the group. So every
        # rank calls `save`, even a rank whose own sweeps are over.
        own_state = self._state.save()
        if sweep is None and not self.fetches.is_sliced:
            return
        # A rank whose sweeps are over fetches no chunk, but still serves its slice.
        choose = (lambda _: ()) if sweep is None else sweep.remaining_chunks
        roles = roles_of(self._state.registry)
        pieces = Pieces(own_state, roles, choose, must_fit=False)
        # The donor offers its state under one key during the passes, and under another at the vote.
        key = offer_key(begun.quorum_id, begun.attempt_id, Moment.PASS)
        fetch = BackgroundFetch(self.fetches.read(donor_address, key, pieces)).start()
        self._background_fetch = pieces, fetch

    def stop_background_fetch(self) -> None:
        """Stop the background fetch, and record its chunks. It writes to no tensor after this."""
        if self._background_fetch is None:
            return
        pieces, fetch = self._background_fetch
        self._background_fetch = None
        fetch.stop()
        progress = self._progress
        assert progress is not None
        sweep = progress.sweep
        if sweep is None:
            return
        sweep.record(pieces)
        progress.report.add(pieces.report)
        # `fetch.state` is set only if the fetch has completed, which completes the sweep.
        if fetch.state is not None:
            progress.proven = sweep.equal
            # The successor is None if another sweep would not pay.
            progress.sweep = sweep.successor()
        elif sweep.is_stalled:
            # The sweep has made no progress for several steps. The check fetches the rest.
            progress.proven = sweep.equal
            progress.sweep = None
        self.stage = CatchUpStage.FETCHING if progress.sweep is not None else CatchUpStage.CHECKING

    def prepare_check(self) -> Check:
        """Collect the script's state for a check. `fetch_differences` and `conclude` follow."""
        assert self._progress is not None
        own_state = self._state.save()
        roles = roles_of(self._state.registry)
        choose = choose_unproven(self._progress.proven)
        pieces = Pieces(own_state, roles, choose, must_fit=False, tracks_changes=True)
        return Check(own_state=own_state, pieces=pieces, are_weights_guessed=not roles)

    def fetch_differences(self, check: Check, begun: Beginning, donor_address: str) -> None:
        """Compare the state with that of the donor, which is waiting at the same vote.

        Like a collective, it raises PeerLost if the fetch from the donor fails, and StepInterrupted
        if a failure round aborts the fetch.
        """
        assert begun.quorum_id is not None
        key = offer_key(begun.quorum_id, begun.attempt_id, Moment.VOTE)
        fetch = self.fetches.read(donor_address, key, check.pieces)
        try:
            with self._runtime.fetching(fetch, begun.quorum_id):
                check.donors_state = fetch.run()
        except StateNotServed as error:
            # The donor could not prepare its state for sending.
            self._drop_out(begun.quorum_id, DropOutReason.NOT_SERVED, str(error))
        except (RecoveryFailed, RemoteProtocolError) as error:
            donors_place_in_quorum = begun.donors[begun.rank]
            raise PeerLost(f"recovery: {first_line(error)}", donors_place_in_quorum) from None

    def conclude(self, check: Check, begun: Beginning) -> None:
        """Load what the check has fetched, and decide whether this rank may contribute."""
        progress = self._progress
        assert progress is not None
        assert begun.quorum_id is not None
        pieces = check.pieces
        donors_state = check.donors_state
        if donors_state is None:
            # This group has dropped out.
            return
        progress.report.add(pieces.report)
        # `unknown_parts` are the registered objects that only the donor has.
        if not pieces.unknown_parts:
            # The fetch has written into the tensors that `state_dict()` returned, which may be mere
            # copies. So each part that differed must also be loaded into the script's object.
            differing = differing_parts(
                check.own_state,
                donors_state,
                pieces,
                was_exact=progress.was_exact,
                new_parts=self._state.new_parts,
            )
            self._state.load_parts(donors_state, differing, check.own_state)
        # This script may not have created all that the donor's has: a part, or a submodule of one.
        lacking = pieces.unknown_parts or self._state.lacking_modules()
        if lacking:
            self._wait_for_script(progress, begun.quorum_id, lacking)
        elif check.are_weights_guessed and progress.entry_took_all:
            # The entry has copied every tensor. A tensor that differs now is therefore probably not
            # a weight, but something that each group keeps for itself. So report no repairs.
            self._update_stage(progress, begun.quorum_id, repairs=())
        else:
            self._update_stage(progress, begun.quorum_id, pieces.replaced_weights)

    def _wait_for_script(
        self, progress: _Progress, quorum_id: QuorumId, lacking: list[str]
    ) -> None:
        """Give the script another step to create the `lacking` parts, up to LACKING_STEPS_MAX."""
        progress.was_exact = False
        progress.lacking_steps += 1
        if progress.lacking_steps >= LACKING_STEPS_MAX:
            detail = _LACKING.format(names=", ".join(lacking[:NAMED_MAX]))
            self._drop_out(quorum_id, DropOutReason.ELSEWHERE, detail)

    def _update_stage(
        self, progress: _Progress, quorum_id: QuorumId, repairs: Sequence[Repair]
    ) -> None:
        """Decide whether this rank may contribute. `repairs` are the weights that a check replaced.

        The rank may contribute if its weights still equal the donor's after its own optimizer has
        stepped. That shows that both optimizers make the same update.
        """
        # The *faults* are the repairs that count against this rank.
        faults = repairs
        if progress.was_exact and progress.has_stepped:
            # The weights equalled the donor's before this rank's optimizer stepped. That step may
            # round differently than the donor's, so only larger differences are faults.
            faults = [repair for repair in repairs if repair.roundings > ROUNDINGS_MAX]
        # Some jobs tolerate unequal weights, such as those that have turned the comparison off.
        are_weights_accepted = not faults or not self._comparison.expects_equal_weights
        if are_weights_accepted:
            if progress.has_stepped:
                self.stage = CatchUpStage.FULL
        elif progress.was_repaired and progress.has_stepped:
            # The weights were repaired once, and this rank's own step has made them differ again.
            self._drop_out(
                quorum_id, DropOutReason.UNSETTLED, _UNSETTLED.format(path=faults[0].path)
            )
        else:
            # The weights are repaired now. A check after the next update shows if they stay equal.
            progress.was_repaired = True
            progress.has_stepped = False
        # Even after faults the state is exact now, since the check has replaced what differed.
        progress.was_exact = True

    def step_ended(self, outcome: Outcome, *, is_full_member: bool) -> None:
        self.stop_background_fetch()
        self.fetches.withdraw()
        progress = self._progress
        assert progress is not None
        progress.has_stepped |= outcome.committed
        if outcome.has_lost_state:
            # The others continue without this group.
            progress.was_exact = False
            progress.report.end(RecoveryOutcome.CUT_SHORT)
        elif is_full_member:
            progress.report.end(RecoveryOutcome.DONE)
            self._runtime.log.debug(
                "caught up: this group contributes from step %d on, sent=%d seconds=%.2f",
                outcome.step + 1,
                progress.report.sent_bytes,
                progress.report.latest.seconds,
            )

    def note_state_held(self) -> None:
        """Note that this rank holds the job's state, however it has come by it."""
        self._progress = None
        self.has_weights = True
        self.stage = CatchUpStage.FULL

    # ---- leaving the quorum

    def _drop_out(self, quorum_id: QuorumId, reason: DropOutReason, detail: str) -> None:
        self._runtime.feed(DropOut(quorum_id, reason, detail))

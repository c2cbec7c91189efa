"""Copies the job's state to a joiner bit by bit, while the other members keep training.

Such a joiner is a partial member: it follows the steps without contributing, and copies from one
donor (core/member/partial.py). The state is compared and sent in *chunks*, which are ranges of its
tensors' bytes. The joiner catches up in three stages:

    entry    When it enters the quorum, it takes over all that its script needs to begin. It skips
             the large tensors if it has older values of them, from first_weights.py or from an
             earlier step.
    sweeps   A sweep goes through the large tensors once, in the background of one or more steps,
             and replaces the chunks that differ from the donor's. A replaced chunk stays current,
             since the joiner's optimizer steps with the same averaged gradients as the donor's.
    check    At a vote, while the members wait, it compares the state with the donor's, and replaces
             what still differs. Once its own optimizer has stepped and a check finds all weights
             equal, it is whole, and contributes.

If a check has replaced weights and they differ again one step later, the group steps aside: it
leaves the quorum, and fetches the whole state at its next entry.
"""

import dataclasses
import math
import time
from collections.abc import Callable, Mapping, Sequence

import msgspec

from everstep.core.member.partial import Setback, Standing
from everstep.core.member.replica_events import Beginning, Outcome, Recover, StepAside
from everstep.core.recovery import RecoveryOutcome, RecoveryReport
from everstep.core.types import QuorumId
from everstep.engine.background_fetch import BackgroundFetch
from everstep.engine.comparison import Comparison
from everstep.engine.fetch_watch import first_line, reporting_progress
from everstep.engine.first_weights import FirstWeights
from everstep.engine.lending import Moment, loan_key, roles_of
from everstep.engine.live_state import LiveState
from everstep.engine.presence import Presence
from everstep.errors import PeerLost, RecoveryFailed, RemoteProtocolError
from everstep.recovery import Fetching, HttpTransport, Peer
from everstep.recovery.fit import NAMED_MAX
from everstep.recovery.layout import flatten
from everstep.recovery.pieces import ChunkName, NotLent, Pieces, Repair
from everstep.recovery.sharded import local_of

# If the state is no larger than this, a check digests all of it. That takes a few milliseconds.
DIGESTED_AT_ONCE_BYTES = 32 << 20
# Sweeps are repeated only while they make progress: the last one must have fetched more than one
# chunk, but less than this fraction of what the one before it fetched. The check fetches the rest.
SWEEP_SHRINK_FACTOR = 0.75
# A sweep is given up if no chunk arrives or is found equal in this many steps in a row.
IDLE_STEPS_MAX = 10
# After one step, a difference of up to this many units of the weights' precision counts as mere
# rounding (rounding.py).
ROUNDINGS_MAX = 2.0
# The script gets this many steps to register what the others' scripts have, such as a target
# network that is copied now and then.
LACKING_STEPS_MAX = 100

_UNSETTLED = (
    "{path} differs from the other groups' again, one step after it was taken over. Usually the "
    "script changes it using unregistered state, or its own counter or random numbers: call "
    "manager.register() for that state, and count with manager.current_step(). If that is not the "
    "cause, test this machine"
)
_LACKING = (
    "the others' scripts have made {names}, and this one has not: make it and call "
    "manager.register() before the first step, or as soon as manager.current_step() is at or past "
    "the step at which the others made it"
)


@dataclasses.dataclass
class _Sweep:
    """One pass over the large tensors."""

    # How many chunks the previous sweep has fetched.
    fetched_before: float = math.inf
    # The chunks that this sweep has found equal to the donor's, and those that it has replaced.
    equal: set[ChunkName] = dataclasses.field(default_factory=set)
    fetched: set[ChunkName] = dataclasses.field(default_factory=set)
    # The number of steps in a row in which no chunk has arrived or was found equal.
    idle_steps: int = 0

    def remaining_chunks(self, pieces: Pieces) -> list[int]:
        done = self.equal | self.fetched
        return [index for index in pieces.bulk_in_order() if pieces.name_of(index) not in done]


@dataclasses.dataclass
class _Progress:
    """The progress of one catch-up, from the entry until the rank is whole or has left."""

    report: RecoveryReport
    began_at: float
    # Whether the state was *exact*, equal to the donor's in every part, at the end of the last
    # check. Until the first check, it says whether the state was exact after the entry.
    was_exact: bool
    # The current sweep, or None once the sweeps are over and only checks remain.
    sweep: _Sweep | None
    # The entry covered the whole state, including the large tensors. Checks do not change this.
    entered_exactly: bool = False
    # The chunks that the last sweep has found equal to the donor's. A check may skip them.
    proven: set[ChunkName] = dataclasses.field(default_factory=set)
    # This rank's optimizer has stepped since the entry, or since `was_repaired` was last set.
    has_stepped: bool = False
    # A check has had to replace weights.
    was_repaired: bool = False
    # The number of checks at which this script still lacked a part that the donor's has.
    lacking_steps: int = 0
    sent_bytes: int = 0


class CatchUp:
    """Takes the state over for one rank. Only the training thread calls it.

    `presence` connects this process to the job, `state` is what the script has registered, and
    `comparison` knows which tensors are weights. Each fetch writes into a `Pieces`, which receives
    the chosen chunks, and records which of them were equal and which were fetched.
    """

    def __init__(self, presence: Presence, state: LiveState, comparison: Comparison) -> None:
        self._presence = presence
        self._state = state
        self._comparison = comparison
        self.first_weights = FirstWeights(presence, state, comparison)
        self._progress: _Progress | None = None
        # The sweep's fetch that runs during the forward and backward passes of the current step.
        self._background_fetch: tuple[Pieces, BackgroundFetch] | None = None
        # This rank's tensors hold the job's values, though perhaps those of older steps. If so, an
        # entry may skip the large tensors.
        self.has_weights = False
        # The last entry has overwritten some of this rank's tensors.
        self.has_written = False
        # How far this rank has caught up. It sends this with its next vote.
        self.standing = Standing.WHOLE

    @property
    def is_inexact(self) -> bool:
        """Whether this rank runs along, and its weights may still differ from the job's."""
        return self._progress is not None and not self._progress.was_exact

    # ---- the entry

    def enter(self, move: Recover, donor: Peer, key: str) -> tuple[dict[str, object], str]:
        """Fetch what the script needs to begin. Return the state to load, and a text for the log.

        If the fetch fails or is interrupted, the error of `Fetching.run` is raised.
        """
        presence = self._presence
        began_at = time.monotonic()
        first_weights = self.first_weights
        has_weights = self.has_weights or first_weights.is_fetched
        # `needs_all_at_once` is set if an earlier catch-up could not keep the weights equal.
        takes_all = not has_weights or presence.replica.needs_all_at_once

        # `Pieces` calls this once the donor has said which chunks its state has.
        def choose(pieces: Pieces) -> Sequence[int]:
            all_chunks = range(pieces.chunk_count)
            if takes_all:
                return all_chunks
            # A *bulk* chunk holds only bytes of large tensors, and can be left to the sweeps.
            return [index for index in all_chunks if not pieces.is_bulk(index)]

        # `roles` tells which tensors are weights, and which are a weight's optimizer state.
        roles = roles_of(self._comparison)
        # `first_weights` may have fetched tensors that the script has not created yet, such as an
        # optimizer's moments. These *unplaced* tensors need not be fetched again.
        pieces = Pieces(
            self._state.save(), roles, choose, reusable_regions=first_weights.unplaced_tensors
        )
        presence.log.info("recovering step=%d from=%s", move.lineage.step, donor.name)
        report = RecoveryReport(quorum_id=move.quorum.id, step=move.lineage.step, transport="http")
        progress = self._progress = _Progress(report, began_at, was_exact=False, sweep=None)
        fetch = self._read(donor.address, key, pieces)
        try:
            with (
                presence.fetching(fetch, move.quorum.id),
                reporting_progress(
                    report, {donor.address: donor.name}, fetch.report, self._publish_entry_report
                ),
            ):
                state = fetch.run()
        finally:
            self.has_written = bool(pieces.fetched)
        first_weights.unplaced_tensors = {}
        self.has_weights = True
        progress.sent_bytes = sum(fetch.report.bytes_from.values())
        progress.was_exact = len(choose(pieces)) == pieces.chunk_count
        progress.entered_exactly = progress.was_exact
        progress.sweep = None if progress.was_exact else _Sweep()
        summary = (
            f"step={move.lineage.step} from={donor.name} "
            f"fetch_ms={(time.monotonic() - began_at) * 1e3:.1f} "
            f"bytes={fetch.report.total_bytes} sent={progress.sent_bytes} runs_along=yes"
        )
        return state, summary

    def _publish_entry_report(self, report: RecoveryReport) -> None:
        """Report the entry's progress. DONE is reported only later, when this group is whole."""
        assert self._progress is not None
        if report.outcome is RecoveryOutcome.DONE:
            report = msgspec.structs.replace(report, outcome=RecoveryOutcome.FETCHING)
        self._progress.report = report
        self._publish_report()

    # ---- a step

    def step_begun(self, begun: Beginning, donor_address: str) -> None:
        """Continue the sweep on a background thread, during the forward and backward passes."""
        assert self._progress is not None
        assert begun.quorum_id is not None
        sweep = self._progress.sweep
        self.standing = Standing.FETCHING if sweep is not None else Standing.CHECKING
        # The donor lends its state during this step only if this group has said FETCHING at the
        # last vote. A group says so as long as any of its ranks has a sweep to do.
        group_standing = begun.partial[begun.rank]
        if group_standing is not Standing.FETCHING:
            return
        # `state_dict()` may be a collective, so a rank whose sweeps are over calls it too.
        own_state = self._state.save()
        if sweep is None:
            return
        roles = roles_of(self._comparison)
        pieces = Pieces(own_state, roles, sweep.remaining_chunks, must_fit=False)
        key = loan_key(begun.quorum_id, begun.attempt_id, Moment.PASS)
        fetch = BackgroundFetch(self._read(donor_address, key, pieces)).start()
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
        assert progress.sweep is not None
        sweep = progress.sweep
        if pieces.fetched:
            # Not every fetched chunk counts as done. If a weight's chunk has arrived without its
            # optimizer state, the next update can make that chunk wrong again.
            sweep.fetched.update(map(pieces.name_of, pieces.fetched_that_count_as_done()))
        sweep.equal.update(map(pieces.name_of, pieces.equal))
        sweep.idle_steps = 0 if pieces.equal or pieces.fetched else sweep.idle_steps + 1
        self._add_to_report(progress, pieces)
        # `fetch.state` is set only if the fetch has completed, which completes the sweep.
        if fetch.state is not None or sweep.idle_steps >= IDLE_STEPS_MAX:
            fetched = len(sweep.fetched)
            is_shrinking = 1 < fetched < SWEEP_SHRINK_FACTOR * sweep.fetched_before
            sweeps_again = is_shrinking and fetch.state is not None
            progress.proven = sweep.equal
            progress.sweep = _Sweep(fetched_before=fetched) if sweeps_again else None
        self.standing = Standing.FETCHING if progress.sweep is not None else Standing.CHECKING

    def check(self, begun: Beginning, donor_address: str) -> None:
        """Compare the state with that of the donor, which is waiting at the same vote.

        Like a collective, it raises PeerLost if the fetch from the donor fails, and StepInterrupted
        if a failure round aborts it.
        """
        progress = self._progress
        assert progress is not None
        assert begun.quorum_id is not None
        own_state = self._state.save()
        roles = roles_of(self._comparison)
        pieces = Pieces(
            own_state, roles, _choose_unproven(progress.proven), must_fit=False, tracks_changes=True
        )
        key = loan_key(begun.quorum_id, begun.attempt_id, Moment.VOTE)
        fetch = self._read(donor_address, key, pieces)
        try:
            with self._presence.fetching(fetch, begun.quorum_id):
                donors_state = fetch.run()
        except NotLent as error:
            # The donor could not prepare its state for sending.
            self._step_aside(begun.quorum_id, Setback.NOT_LENT, str(error))
            return
        except (RecoveryFailed, RemoteProtocolError) as error:
            raise PeerLost(f"recovery: {first_line(error)}", begun.donors[begun.rank]) from None
        self._add_to_report(progress, pieces)
        # A *part* is one registered object. `unknown_parts` are those that only the donor has.
        if not pieces.unknown_parts:
            differing = self._differing_parts(progress, own_state, donors_state, pieces)
            self._state.load_parts(donors_state, differing)
        if lacking := pieces.unknown_parts or self._state.lacking_modules():
            self._wait_for_script(progress, begun.quorum_id, lacking)
        elif progress.entered_exactly and not roles:
            # The entry has copied everything, and no module or optimizer is registered. A tensor
            # that differs now may be one that each group keeps for itself, and without `roles`
            # nothing tells it from a weight. So no difference counts as a fault.
            self._update_standing(progress, begun.quorum_id, repairs=())
        else:
            self._update_standing(progress, begun.quorum_id, pieces.repairs)

    def _differing_parts(
        self,
        progress: _Progress,
        own_state: Mapping[str, object],
        donors_state: Mapping[str, object],
        pieces: Pieces,
    ) -> list[str]:
        """Return the parts that differ in a tensor, or in a *plain value* such as a counter."""
        # Suppose that the state was exact, and this check has replaced no weight. A plain value
        # that differs now is then assumed to be this group's own, and is left alone.
        keeps_own_values = progress.was_exact and not pieces.repairs
        differing = []
        for name in own_state:
            if name not in donors_state:
                continue
            # A part that was registered since the entry may still have its initial values.
            compares_values = name in self._state.new_parts or not keeps_own_values
            if _differs(own_state[name], donors_state[name], pieces, compares_values):
                differing.append(name)
        return differing

    def _wait_for_script(
        self, progress: _Progress, quorum_id: QuorumId, lacking: list[str]
    ) -> None:
        """Give the script another step to create the `lacking` parts, up to LACKING_STEPS_MAX."""
        progress.was_exact = False
        progress.lacking_steps += 1
        if progress.lacking_steps >= LACKING_STEPS_MAX:
            detail = _LACKING.format(names=", ".join(lacking[:NAMED_MAX]))
            self._step_aside(quorum_id, Setback.ELSEWHERE, detail)

    def _update_standing(
        self, progress: _Progress, quorum_id: QuorumId, repairs: Sequence[Repair]
    ) -> None:
        """Decide whether this rank may contribute. `repairs` are the weights that a check replaced.

        Equal weights are not enough. This rank's optimizer must also have stepped, which shows that
        it makes the same update as the donor's.
        """
        faults = repairs
        if progress.was_exact and progress.has_stepped:
            # The differences come from this rank's own step. Those from rounding are no faults.
            faults = [repair for repair in repairs if repair.roundings > ROUNDINGS_MAX]
        if not faults or not self._comparison.expects_equal_weights:
            if progress.has_stepped:
                self.standing = Standing.WHOLE
        elif progress.was_repaired and progress.has_stepped:
            # The weights were repaired once, and this rank's own step has made them differ again.
            self._step_aside(quorum_id, Setback.UNSETTLED, _UNSETTLED.format(path=faults[0].path))
        else:
            # The weights are repaired now. A check after the next update shows if they stay equal.
            progress.was_repaired = True
            progress.has_stepped = False
        progress.was_exact = True

    def step_ended(self, outcome: Outcome, *, is_whole: bool) -> None:
        self.stop_background_fetch()
        progress = self._progress
        assert progress is not None
        progress.has_stepped |= outcome.committed
        if outcome.has_lost_state:
            # The others go on without this group.
            progress.was_exact = False
            self._end_report(progress, RecoveryOutcome.CUT_SHORT)
        elif is_whole:
            self._end_report(progress, RecoveryOutcome.DONE)
            self._presence.log.info(
                "caught up: this group contributes from step %d on, sent=%d seconds=%.2f",
                outcome.step + 1,
                progress.sent_bytes,
                progress.report.seconds,
            )

    def close(self) -> None:
        """Stop the background fetch and remove the hook of `first_weights`, at the script's end."""
        self.first_weights.stop_watching()
        self.stop_background_fetch()

    def note_state_held(self) -> None:
        """Note that this rank holds the job's state, however it has come by it."""
        self._progress = None
        self.has_weights = True
        self.first_weights.unplaced_tensors = {}
        self.first_weights.has_written = False
        self.standing = Standing.WHOLE

    # ---- what entry, sweeps and check have in common

    def _read(self, address: str, key: str, pieces: Pieces) -> Fetching:
        transport = self._presence.transport
        assert isinstance(transport, HttpTransport)
        return transport.read(address, key, pieces)

    def _step_aside(self, quorum_id: QuorumId, setback: Setback, detail: str) -> None:
        self._presence.feed(StepAside(quorum_id, setback, detail))

    def _add_to_report(self, progress: _Progress, pieces: Pieces) -> None:
        """Add a fetch's figures to the recovery report that the heartbeats carry."""
        before = progress.report
        progress.sent_bytes += sum(pieces.report.bytes_from.values())
        seconds = time.monotonic() - progress.began_at
        progress.report = msgspec.structs.replace(
            before,
            done_bytes=min(before.total_bytes, before.done_bytes + pieces.report.done_bytes),
            bytes_per_s=round(progress.sent_bytes / seconds),
            seconds=seconds,
            digest_errors=before.digest_errors + pieces.report.digest_errors,
        )
        self._publish_report()

    def _end_report(self, progress: _Progress, outcome: RecoveryOutcome) -> None:
        before = progress.report
        progress.report = msgspec.structs.replace(
            before,
            outcome=outcome,
            done_bytes=before.total_bytes if outcome is RecoveryOutcome.DONE else before.done_bytes,
            seconds=time.monotonic() - progress.began_at,
        )
        self._publish_report()

    def _publish_report(self) -> None:
        assert self._progress is not None
        report = self._progress.report
        self._presence.run(lambda now: self._presence.replica.show_recovery(report, now))


def _choose_unproven(proven: set[ChunkName]) -> Callable[[Pieces], Sequence[int]]:
    """Return the function that chooses the chunks which a check compares.

    The members wait during a check. So for a large state it skips the `proven` chunks, which the
    last sweep has found equal, provided that their first bytes still equal the donor's.
    """

    def choose(pieces: Pieces) -> Sequence[int]:
        if pieces.unknown_parts:
            # The script has yet to register something, so this check cannot succeed anyway.
            return ()
        all_chunks = range(pieces.chunk_count)
        if pieces.report.total_bytes <= DIGESTED_AT_ONCE_BYTES:
            return all_chunks
        # `may_have` is the quick test that a chunk's first bytes still equal the donor's.
        return [
            index
            for index in all_chunks
            if pieces.name_of(index) not in proven or not pieces.may_have(index)
        ]

    return choose


def _differs(
    own_state: object, donors_state: object, pieces: Pieces, compares_values: bool
) -> bool:
    """Return whether a registered part of the state must be loaded again after a check.

    It must if the check has changed its tensors or, with `compares_values`, if one of its plain
    values differs.
    """
    assert isinstance(own_state, Mapping)
    assert isinstance(donors_state, Mapping)
    # `flatten` splits a state into its tensors and a `tree` of all the rest, with the plain values.
    tree, tensors = flatten({"": donors_state})
    # The tensors of `donors_state` are views of the memory that the check has written into.
    storages = {local_of(tensor).untyped_storage().data_ptr() for tensor in tensors.values()}
    # `pieces.changed` has the addresses of the storages in which the check has changed a byte.
    if storages & pieces.changed:
        return True
    if not compares_values:
        return False
    own_tree, _ = flatten({"": own_state})
    return tree != own_tree

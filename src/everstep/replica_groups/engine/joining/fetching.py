"""Fetches the job's state from other members when this group joins a quorum, and loads it.

The donors wait in a barrier during the fetch (recovering.py). The joiner either fetches the whole
state, or only enough to enter as a learner, which copies the rest while the others train
(catching_up.py). A *relay* is a joiner that serves what it has fetched to other joiners, until the
barrier ends (recovery/relay.py).

The Stepper calls `fetch` and `apply` on the training thread, when the member's state machine asks
for them. The bytes travel on the transport's own threads (recovery/transport.py).

This rank's state is *torn* (`is_torn`) from when a fetch begins to overwrite its tensors until it
is known to equal the job's. If the donors die meanwhile, no new history may begin with that state.
"""

import time

from everstep.core.member.learners import DropOutReason
from everstep.core.member.moves import Recover
from everstep.core.member.replica_events import CollectiveFailed, DropOut, StateRecovered
from everstep.core.recovery import RecoveryReport
from everstep.errors import RecoveryFailed, RemoteProtocolError, StepInterrupted, first_line
from everstep.replica_groups.engine.joining.fetch_watch import reporting_progress
from everstep.replica_groups.engine.joining.first_weights import FirstWeights, bytes_in
from everstep.replica_groups.engine.joining.held_state import HeldState
from everstep.replica_groups.engine.joining.quorum_transfers import QuorumTransfers, ms_since
from everstep.replica_groups.engine.joining.sliced_fetches import SlicedFetches
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.recovery.pieces import StateNotServed
from everstep.replica_groups.recovery.relay import RelayedArrival
from everstep.state.arrival import Allocations, Arrival

# The pause after a failed fetch doubles with each failure, between these bounds.
RETRY_PAUSE_MIN_S = 0.05
RETRY_PAUSE_MAX_S = 2.0
# A state up to this size may be fetched into a second copy. A node needs that memory for each rank.
SPARE_BYTES_MAX = 1 << 30


class Fetcher:
    """The joiner's side of a transfer, for one rank."""

    def __init__(
        self,
        runtime: MemberRuntime,
        state: LiveState,
        held: HeldState,
        fetches: SlicedFetches,
        first_weights: FirstWeights,
        transfers: QuorumTransfers,
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._held = held
        self._fetches = fetches
        self._first_weights = first_weights
        self._transfers = transfers
        # The fetched state that waits to be applied, and the text to log about it then.
        self._fetched: tuple[dict[str, object], str] | None = None
        # What has been fetched outlives a failure, so that the next try need not fetch it again.
        self._allocations: Allocations = {}
        # Whether the latest fetch was for entering as a learner (catch_up_hooks.py).
        self._enters_as_learner = False
        self._retry_pause_s = RETRY_PAUSE_MIN_S

    def fetch(self, move: Recover) -> None:
        """Fetch this rank's part of the state. A group of one rank also applies it at once.

        Raises ConfigError if the state does not fit this script.
        """
        runtime = self._runtime
        move = self._fetches.choose_primary(move)
        quorum_id = move.quorum.id
        self._enters_as_learner = move.as_learner
        # A failure may have kept an earlier state from being loaded. `_allocations` has its bytes.
        self._fetched = None
        try:
            if move.as_learner:
                self._fetch_as_learner(move)
            else:
                self._fetch_whole(move)
        except StateNotServed as error:
            # The donor has sent a refusal in place of its state.
            runtime.feed(DropOut(quorum_id, DropOutReason.NOT_SERVED, str(error)))
            return
        except StepInterrupted:
            # A failure round has begun, and the machine has left this quorum already.
            self._stop_serving()
            return
        except (RecoveryFailed, RemoteProtocolError) as error:
            runtime.log.warning(
                "recovery failed: %s; trying again in %.2f s", error, self._retry_pause_s
            )
            runtime.feed(CollectiveFailed(quorum_id, move.source, f"recovery: {first_line(error)}"))
            self._transfers.withdraw()
            runtime.wait_for_event(self._retry_pause_s)
            self._retry_pause_s = min(2 * self._retry_pause_s, RETRY_PAUSE_MAX_S)
            return
        self._retry_pause_s = RETRY_PAUSE_MIN_S
        if runtime.group_size > 1:
            # Once every rank has reported this, the machine has them all call `apply`.
            runtime.feed(StateRecovered(quorum_id))
            return
        # A group of one rank meets its donors in the barrier, and applies the state right here.
        with runtime.reporting_failure(quorum_id):
            self._transfers.wait_in_barrier()
            self._load_fetched()
            runtime.feed(StateRecovered(quorum_id))

    def release(self) -> None:
        """Stop serving what was fetched, and let go of its memory."""
        self._stop_serving()
        self._fetched = None
        self._allocations = {}

    def _fetch_as_learner(self, move: Recover) -> None:
        """Fetch what this group needs to enter as a learner. Keep it for `_load_fetched`."""
        self._allocations = {}
        transfer = self._transfers.describe(move.lineage, self._transfers.rank, move.donors)
        learner = self._held.learner
        assert learner is not None
        try:
            self._fetched = learner.enter(move, transfer.donors[0], transfer.key)
        finally:
            # Even a fetch that has failed may have overwritten some of this rank's tensors.
            self._held.is_torn |= learner.has_written

    def _fetch_whole(self, move: Recover) -> None:
        """Fetch the state from the donors, verify it, and keep it for `_load_fetched`."""
        # This rank may have fetched weights once before its group joined (first_weights.py). Values
        # for which the script had no tensor yet, such as an optimizer's moments, were then put into
        # `unplaced_tensors`. Free that memory, since the fetch below brings all values again.
        self._first_weights.forget()
        runtime = self._runtime
        started_at = time.monotonic()
        step = move.lineage.step
        own_state = self._state.save()
        transfer = self._transfers.describe(move.lineage, self._transfers.rank, move.donors)
        # The fetch's report knows a donor by its address, or by its name if it has no address.
        donor_names = {donor.address or donor.name: donor.name for donor in transfer.donors}
        runtime.log.info("copying the state of step %d", step)
        runtime.log.debug("recovering step=%d from=%s", step, ",".join(donor_names.values()))
        is_in_place = self._may_overwrite(move, own_state)
        # An Arrival is the buffer into which the transport writes the donors' state. `outgoing` has
        # the transfers that this group must serve in this quorum. If there are any, it is a relay.
        arrival = (
            RelayedArrival(
                own_state,
                self._transfers.offer,
                in_place=is_in_place,
                allocations=self._allocations,
            )
            if self._transfers.outgoing
            else Arrival(own_state, in_place=is_in_place, allocations=self._allocations)
        )
        fetch = self._fetches.fetch(transfer, arrival)
        report = fetch.report
        progress_template = RecoveryReport(
            quorum_id=move.quorum.id, step=step, transport=runtime.transport.name
        )
        with (
            runtime.fetching(fetch, move.quorum.id),
            reporting_progress(progress_template, donor_names, report, self._runtime.show_recovery),
        ):
            if is_in_place:
                self._held.is_torn = True
            state = fetch.run()
        prepare_ms = max(0.0, report.prepared_at - started_at) * 1e3
        summary = (
            f"step={step} from={transfer.donors[0].name} prepare_ms={prepare_ms:.1f} "
            f"fetch_ms={ms_since(started_at):.1f} bytes={report.total_bytes} "
            f"sent={sum(report.bytes_from.values())} donors={len(report.bytes_from) or 1} "
            f"retries={report.retries} digest_errors={report.digest_errors}"
        )
        self._fetched = (state, summary)

    def _may_overwrite(self, move: Recover, own_state: dict[str, object]) -> bool:
        """Return whether the fetch may write straight into this process's own tensors.

        A failed transfer would leave them partly overwritten. The answer is no if the job may need
        them then, and the other state has to wait in host memory:

        - The group was evicted, and its state was the job's once.
        - The history has just begun. If the donor dies, this group may have to begin it.

        A large state is overwritten even so, unless the group was evicted and has only one donor.
        At worst its group is then restarted.
        """
        view = self._runtime.view()
        was_evicted = view.evictions > 0
        if was_evicted and len(move.donors) == 1:
            return False
        may_be_needed = was_evicted or move.lineage.step <= view.config.start_step
        return not may_be_needed or bytes_in(own_state) > SPARE_BYTES_MAX

    def apply(self) -> None:
        """Apply the fetched state, now that every rank of this group has its part.

        The machine already counts the group as holding the state. So the state is loaded even if
        the barrier fails, as when a donor dies.
        """
        assert self._transfers.quorum is not None
        with self._runtime.reporting_failure(self._transfers.quorum.id):
            self._transfers.wait_in_barrier()
        self._load_fetched()

    def _stop_serving(self) -> None:
        """Stop serving what was fetched, both to this group's ranks and to other joiners."""
        self._fetches.withdraw()
        self._transfers.withdraw()

    def _load_fetched(self) -> None:
        assert self._fetched is not None
        state, summary = self._fetched
        # All joiners' ranks have their states by now, unless the quorum has failed.
        self.release()
        started_at = time.monotonic()
        self._state.load(state)
        if self._enters_as_learner:
            # A learner's state is not yet proven to be the job's.
            self._held.is_torn = True
        else:
            self._held.note_whole()
        self._runtime.log.info("copied the state")
        self._runtime.log.debug("recovered %s apply_ms=%.1f", summary, ms_since(started_at))

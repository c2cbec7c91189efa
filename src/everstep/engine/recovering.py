"""Brings a rank into a new quorum, and transfers the training state from members to joiners.

To *settle* is to build the quorum's process group (`presence.group`) and exchange claims, in which
each member says which state it has. Some members, the *donors*, then *lend* their state: they let
the joiners read the live tensors, without a copy. A history's first members may get the state from
a checkpoint instead, so this file also triggers the reading and writing of checkpoints.

The member's state machine (`presence.replica`) decides what is due, and the Stepper then calls
`Recovery`. The state itself is in live_state.py, and recovery/transport.py moves its bytes.

"This rank" is this process. But a variable named `rank` is a group's position in the quorum.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence

import msgspec

from everstep.collectives.process_group import Membership
from everstep.core.member.partial import Setback
from everstep.core.member.replica_events import (
    BarrierEnded,
    CollectiveFailed,
    ReadyToJoin,
    Recover,
    StateRecovered,
    StepAside,
)
from everstep.core.messages import Activity
from everstep.core.recovery import (
    Claim,
    RecoveryPlan,
    RecoveryReport,
)
from everstep.core.types import NO_ROUND, Lineage, Quorum, QuorumId, genesis
from everstep.engine.catching_up import CatchUp
from everstep.engine.comparison import Comparison
from everstep.engine.fetch_watch import first_line, reporting_progress
from everstep.engine.journal import StepJournal
from everstep.engine.lending import Lender
from everstep.engine.live_state import Checkpoints, LiveState
from everstep.engine.presence import Presence
from everstep.engine.rank_exchange import RankExchange
from everstep.errors import (
    ConfigError,
    PeerLost,
    RecoveryFailed,
    RemoteProtocolError,
    StepInterrupted,
)
from everstep.recovery import Arrival, Meeting, Peer, Snapshot, Transfer
from everstep.recovery.pieces import NotLent

# A long wait is cut into slices, so that Python runs signal handlers in between.
WAIT_SLICE_S = 0.5
# The pause after a failed fetch doubles with each failure, between these bounds.
RETRY_PAUSE_MIN_S = 0.05
RETRY_PAUSE_MAX_S = 2.0
# After this many steps the state is checked once for values that cannot be sent. Optimizers and the
# script's own objects have made their state by then.
CHECK_AFTER_STEPS = 2


@contextlib.contextmanager
def reporting_failure(presence: Presence, quorum_id: QuorumId) -> Iterator[None]:
    """Catch the failure of a collective in this block, and report it to the machine.

    The error is not re-raised, since the machine decides what happens next.
    """
    try:
        yield
    except StepInterrupted as error:
        peer = error.peer if isinstance(error, PeerLost) else None
        presence.feed(CollectiveFailed(quorum_id, peer, first_line(error)))


class RankClaim(msgspec.Struct, frozen=True, array_like=True):
    """What one rank tells the same rank of the other groups, in a new quorum's first operation."""

    claim: Claim
    group_size: int = 1
    # The address at which this rank serves its live state. The Quorum lists only the address of
    # each group's leader, so a follower tells its own here. A leader leaves this empty.
    recovery: str = ""
    # The name of its recovery transport, which must be the same on all members.
    transport: str = "http"
    # This rank's checkpoint folder, and the name that the job has in its checkpoints.
    saves_to: str = ""
    saved_job: str = ""
    # Whether this rank can call `warm_up`, which opens NCCL's connections in advance. All members
    # must call that or none, and a member of release 0.2 never does.
    warms_up: bool = False


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(RankClaim).decode


def _check_same_setup(claims: Sequence[RankClaim], rank: int) -> None:
    """Raise ConfigError if this member's group size or transport differs from the job's.

    The reference is the first member that holds the state.
    """
    # A member without state claims no lineage.
    holders = (each for each in claims if each.claim.lineage is not None)
    first = next(holders, claims[0])
    if claims[rank].group_size != first.group_size:
        raise ConfigError(
            f"this replica group has {claims[rank].group_size} ranks, the others have "
            f"{first.group_size}: start every group with the same --nproc-per-node and --nnodes"
        )
    if claims[rank].transport != first.transport:
        raise ConfigError(
            f"this member recovers live state by recovery_transport={claims[rank].transport!r}, "
            f"the others by {first.transport!r}: start every replica group with the same "
            "recovery_transport"
        )


class Recovery:
    """Brings this rank into a quorum: builds its process group, and lends or takes over the state.

    The training thread calls `settle`, and then `fetch` and `apply` if the machine asks for them.
    The bytes travel on the transport's own threads.
    """

    def __init__(self, presence: Presence, state: LiveState, comparison: Comparison) -> None:
        self._presence = presence
        self._state = state
        # The donor's side and the joiner's side of a join in which the members keep training.
        self.lender = Lender(presence, state, comparison)
        self.catch_up = CatchUp(presence, state, comparison)
        # The quorum whose process group was built last, and this member's rank in it.
        self._quorum: Quorum | None = None
        self._rank = 0
        # The newest failure round at the time when this rank last began to build a process group.
        self._round = NO_ROUND
        # For each member, the address at which this rank's counterpart there serves the state.
        self._addresses: Sequence[str] = ()
        # The fetched state that waits to be applied, and the text to log about it then.
        self._fetched: tuple[dict[str, object], str] | None = None
        # True if the fetched state is not yet proven to be the job's. It then only lets this group
        # follow the steps as a partial member (running_along.py).
        self._runs_along = False
        self._retry_pause_s = RETRY_PAUSE_MIN_S
        # A *torn* state is neither this rank's old state nor surely the job's, so no history may
        # begin with it. The state is torn once a fetch has written into this rank's own tensors, or
        # a partial member has loaded its unproven state. It stays so until it is whole again.
        self._is_torn = False
        # This tells whether the state that this rank last got is still valid. It is the value that
        # the machine's `evictions` had then, or None if this rank has never got a state. The
        # machine adds 1 to `evictions` whenever the group loses its state.
        self._evictions_at_load: int | None = None
        # The step of the state that the script has made, or loaded by itself.
        self._scripts_step = presence.replica.config.start_step
        # The step of the checkpoint that was read, until `_confirm_start_step` has confirmed it.
        self._checkpoint_step: int | None = None
        self._is_state_checked = False
        # The steps that this rank has seen commit. All ranks of a group count alike.
        self.steps_committed = 0
        state.rank_exchange = RankExchange(presence)

    # ---- disk

    @property
    def checkpoints(self) -> Checkpoints:
        return self._state.checkpoints

    def save_if_due(self) -> None:
        """Write a checkpoint if one is asked for. Call this between two steps.

        Once, early in the training, this also checks that the state can be saved and sent. All
        ranks of a group do so after the same step, since `state_dict()` may be a collective.
        """
        if not self._is_state_checked and self.steps_committed >= CHECK_AFTER_STEPS:
            self._is_state_checked = True
            # Without a lighthouse no group can join, so the state is never sent.
            has_lighthouse = bool(self._presence.replica.lighthouse)
            if has_lighthouse or self._state.has_checkpointer:
                self._state.check()
        if self.checkpoints.is_asked_for:
            with self._presence.timekeeper.section("checkpoint"):
                self.checkpoints.save(self._state.save_checked())

    def _ensure_state(self, lineage: Lineage) -> None:
        """Make sure that this rank holds the state that its machine claims.

        A group that begins a history reads the checkpoint here. Raises RecoveryFailed if the state
        cannot be had, and ConfigError if the checkpoint does not fit this script.
        """
        evictions = self._presence.replica.evictions
        # Before this group joined, it may have fetched weights from the running job straight into
        # its tensors (first_weights.py).
        self._is_torn |= self.catch_up.first_weights.has_written
        holds_state = self._evictions_at_load == evictions
        if not holds_state:
            # The machine claims a state that this rank has not loaded, so a history begins here.
            self._checkpoint_step = None
            with self._presence.timekeeper.section("checkpoint"):
                self._read_checkpoint(lineage)
            # To read a checkpoint the ranks exchange values, which marks this thread as COMPUTING.
            self._presence.timekeeper.mark(Activity.WAITING)
        self._evictions_at_load = evictions
        if self._is_torn:
            raise RecoveryFailed(
                "a new history was to begin with this process's weights, but an unfinished "
                "transfer of live state has overwritten some of them: restart this replica group"
            )
        self.catch_up.note_state_held()

    @property
    def is_torn(self) -> bool:
        """Whether this rank's tensors hold pieces of a state that is not proven to be the job's."""
        return self._is_torn

    def note_whole(self) -> None:
        """Note that this rank holds the job's state now, which has come from another group."""
        self._is_torn = False
        self._evictions_at_load = self._presence.replica.evictions
        self._checkpoint_step = None
        self.catch_up.note_state_held()

    def _read_checkpoint(self, lineage: Lineage) -> None:
        # A checkpoint must exist if the history begins at another step than the script's own state.
        is_expected = lineage.step != self._scripts_step
        read = self.checkpoints.begin_history(lineage, self._state.save, is_expected=is_expected)
        if read is not None:
            self._checkpoint_step, state = read
            # `state` is None if `checkpoints` has already loaded it in place.
            if state is not None:
                self._state.load(state, is_from_checkpoint=True)
            self._is_torn = False

    def _confirm_start_step(self, lineage: Lineage) -> bool:
        """Return whether `lineage` is at the loaded checkpoint's step. If not, tell the machine.

        Suppose that the history was to begin at step 200, but that checkpoint is damaged, and the
        one of step 100 was read. Then this tells the machine "100", and returns False. `settle`
        returns early, and the machine asks for it again with a corrected claim. The other groups
        learn the step from that claim.

        Only the leader tells the machine, so a follower always gets True.
        """
        presence = self._presence
        step = self._checkpoint_step
        if step is None or step == lineage.step or presence.group_rank > 0:
            self._checkpoint_step = None
            return True
        with presence.changed:
            # In a failure round the machine is *frozen*: it has reported its step to the
            # lighthouse, and must not change it. So `_checkpoint_step` is kept for a later call.
            if not presence.replica.is_frozen and presence.replica.lineage == lineage:
                # The Stepper has fed the first ReadyToJoin. A later one only sets the start step.
                presence.feed(ReadyToJoin(step))
        return False

    # ---- a new quorum

    def settle(self, quorum: Quorum, claim: Claim, journal: StepJournal) -> None:
        """Build the quorum's process group, exchange claims, and lend the state to any joiners.

        In the middle of a step, the members also exchange the reduction results that only some of
        their scripts have. A member with the state returns once the joiners have fetched it. Raises
        StepInterrupted if a collective fails.
        """
        presence = self._presence
        if claim.lineage is not None:
            self._ensure_state(claim.lineage)
            if not self._confirm_start_step(claim.lineage):
                return
        with presence.changed:
            rank = presence.replica.rank
            round_ = presence.replica.round
        if rank is None:
            return
        group = presence.group
        if self._quorum is not None and round_ != self._round:
            # There has been a failure round. Its Notice usually aborts the old quorum's
            # collectives. If it has not, others may still wait for this member in one of them.
            group.abort(self._quorum.id)
        self._round = round_
        membership = Membership(
            quorum_id=quorum.id,
            rank=rank,
            size=len(quorum.members),
            store=quorum.store,
            timeout_s=presence.replica.config.collective_timeout_s,
            prefix=presence.rank_prefix,
            token=presence.token,
        )
        own = RankClaim(
            claim,
            presence.group_size,
            presence.recovery_address,
            transport=presence.transport.name,
            saves_to=self.checkpoints.saves_to,
            saved_job=self.checkpoints.saved_job,
            warms_up=True,
        )
        claims = tuple(map(_unpack, group.configure(membership, _pack(own))))
        _check_same_setup(claims, rank)
        self._tell_checkpoints(quorum, claims)
        self._quorum = quorum
        self._rank = rank
        self._addresses = [
            each.recovery or member.recovery
            for each, member in zip(claims, quorum.members, strict=True)
        ]
        if all(each.warms_up for each in claims):
            group.warm_up()
        # Some members' scripts may have received more of this step's results than others.
        units = [each.claim.units for each in claims]
        if min(units) < max(units):
            journal.share_missing_results(group, claim.units, min(units), max(units))
        presence.feed(BarrierEnded(quorum.id, tuple(each.claim for each in claims)))
        plan = self._await_plan(quorum)
        if plan is not None:
            # Every member has used the new process group, so the old ones can be closed.
            group.release_previous()
            # The keys of `source_of` are the ranks of the members that must fetch the state.
            has_joiners = bool(plan.source_of)
            if has_joiners and rank not in plan.source_of:
                self._lend(plan)

    def _tell_checkpoints(self, quorum: Quorum, claims: Sequence[RankClaim]) -> None:
        """Tell `checkpoints` the job's history, and the checkpoint folder of each group."""
        members = zip(quorum.member_ids, claims, strict=True)
        folders = {member.replica_id: each.saves_to for member, each in members}
        for each in claims:
            if each.claim.lineage is not None:
                self.checkpoints.meet_groups(each.claim.lineage.history, each.saved_job, folders)
                return

    def _await_plan(self, quorum: Quorum) -> RecoveryPlan | None:
        """Wait until every rank of this group has exchanged its claims, and return the plan.

        The machine computes the plan from the claims. It says who fetches the state from whom.
        Return None if a failure or another quorum has come in between.
        """
        presence = self._presence
        with presence.changed:
            replica = presence.replica
            while replica.awaits_plan and replica.quorum == quorum:
                presence.check()
                presence.changed.wait(WAIT_SLICE_S)
            is_current = replica.quorum is not None and replica.quorum.id == quorum.id
            return replica.plan if is_current and not replica.is_frozen else None

    def address_of(self, rank: int) -> str:
        """Return where the member with this rank in the current quorum lends its state."""
        return self._addresses[rank]

    def _transfer(self, lineage: Lineage, joiner: int, donors: Sequence[int]) -> Transfer:
        """Describe the transfer of the state to one joiner. The numbers are ranks in the quorum."""
        quorum = self._quorum
        assert quorum is not None

        def peer(rank: int) -> Peer:
            return Peer(rank=rank, name=str(quorum.members[rank].id), address=self._addresses[rank])

        prefix = f"{self._presence.rank_prefix}recovery{joiner}"
        return Transfer(
            key=f"{quorum.id}/{lineage.step}/{lineage.digest.hex()}",
            rank=self._rank,
            joiner=peer(joiner),
            donors=tuple(map(peer, donors)),
            meeting=Meeting(quorum_id=quorum.id, store=quorum.store, prefix=prefix),
        )

    def _wait_in_transfer_barrier(self) -> None:
        """Wait in the barrier at which donors and joiners meet after the transfers.

        A transfer may take any time, so the barrier is *patient*: it has no timeout. If a member
        dies, the lighthouse's Notice of that failure aborts the barrier. Only if `aborts_on_notice`
        is turned off does the barrier have a timeout.
        """
        self._presence.group.meet(is_patient=self._presence.replica.config.aborts_on_notice)

    # ---- a donor

    def _lend(self, plan: RecoveryPlan) -> None:
        """Offer the state to the joiners that the plan names, and wait until all joiners have it.

        This rank must not train meanwhile, because it lends its live tensors. It would have to wait
        anyway, since the step cannot commit before the joiners take part. For a partial member,
        this waits only until it has enough of the state to run along.

        Raises StepInterrupted if the barrier fails. Even then, no joiner reads the tensors after
        this call has ended.
        """
        presence = self._presence
        started_at = time.monotonic()
        summary = ""
        joiners = plan.receivers_of(self._rank)
        with contextlib.ExitStack() as loans:
            if joiners:
                with presence.timekeeper.section("snapshot"):
                    transfers = [
                        self._transfer(plan.lineage, each, plan.donors_of(each)) for each in joiners
                    ]
                    # One snapshot serves all these joiners, since either all or none run along.
                    snapshot = self._snapshot(plan, joiners[0])
                    shared_key = transfers[0].key
                    # Callbacks run in reverse order, so the snapshot is revoked first.
                    loans.callback(presence.transport.withdraw, shared_key)
                    loans.callback(snapshot.revoke)
                    presence.transport.offer(snapshot, transfers)
                names = ",".join(transfer.joiner.name for transfer in transfers)
                summary = f"step={plan.lineage.step} to={names} bytes={snapshot.total_bytes}"
                presence.log.debug("offering %s snapshot_ms=%.1f", summary, _ms_since(started_at))
                started_at = time.monotonic()
            self._book_wait_for_joiners()
            self._wait_in_transfer_barrier()
        if summary:
            presence.log.debug("sent %s send_ms=%.1f", summary, _ms_since(started_at))

    def _book_wait_for_joiners(self) -> None:
        """Have the time from now on counted as waiting for joiners.

        `book` lets the machine choose what the time counts as. The machine chooses waiting because
        its plan has joiners.
        """
        presence = self._presence
        with presence.changed:
            presence.timekeeper.book(presence.replica.next_move())

    def _snapshot(self, plan: RecoveryPlan, joiner: int) -> Snapshot:
        """Return the snapshot to lend.

        If the state cannot be lent, this returns a refusal for the joiner, and this rank trains on.
        But before the history's first step there is no training to lose, and the error is raised.
        """
        lineage = plan.lineage
        if joiner in plan.partial:
            # A partial member needs a snapshot that it can read in chunks.
            return self.lender.snapshot()
        # `genesis` is the lineage of a history in which no step has been committed yet.
        if lineage == genesis(lineage.history, lineage.step):
            # Unlike `self._state.lend()`, this does not turn an error into a refusal.
            return Snapshot.lend(self._state.save())
        return self._state.lend()

    # ---- a joiner

    def fetch(self, move: Recover) -> None:
        """Fetch this rank's part of the state. A group of one rank also applies it at once.

        Raises ConfigError if the state does not fit this script.
        """
        presence = self._presence
        quorum_id = move.quorum.id
        self._runs_along = move.runs_along
        try:
            if move.runs_along:
                self._fetch_as_partial(move)
            else:
                self._fetch_whole(move)
        except NotLent as error:
            # The donor has sent a refusal in place of its state.
            presence.feed(StepAside(quorum_id, Setback.NOT_LENT, str(error)))
            return
        except StepInterrupted:
            # A failure round has begun, and the machine has left this quorum already.
            return
        except (RecoveryFailed, RemoteProtocolError) as error:
            presence.log.warning(
                "recovery failed: %s; trying again in %.2f s", error, self._retry_pause_s
            )
            presence.feed(
                CollectiveFailed(quorum_id, move.source, f"recovery: {first_line(error)}")
            )
            with presence.changed:
                presence.changed.wait(self._retry_pause_s)
            self._retry_pause_s = min(2 * self._retry_pause_s, RETRY_PAUSE_MAX_S)
            return
        self._retry_pause_s = RETRY_PAUSE_MIN_S
        if presence.group_size > 1:
            # Once every rank has reported this, the machine has them all call `apply`.
            presence.feed(StateRecovered(quorum_id))
            return
        with reporting_failure(presence, quorum_id):
            self._wait_in_transfer_barrier()
            self._load_fetched()
            presence.feed(StateRecovered(quorum_id))

    def _fetch_as_partial(self, move: Recover) -> None:
        """Fetch what this group needs to enter as a partial member. Keep it for `_load_fetched`."""
        transfer = self._transfer(move.lineage, self._rank, move.donors)
        try:
            self._fetched = self.catch_up.enter(move, transfer.donors[0], transfer.key)
        finally:
            self._is_torn |= self.catch_up.has_written

    def _fetch_whole(self, move: Recover) -> None:
        """Fetch the state from the donors, verify it, and keep it for `_load_fetched`."""
        # first_weights.py may hold values for tensors that the script has not made yet. This fetch
        # brings all values again, so free that memory.
        self.catch_up.first_weights.unplaced_tensors = {}
        presence = self._presence
        started_at = time.monotonic()
        step = move.lineage.step
        own = self._state.save()
        transfer = self._transfer(move.lineage, self._rank, move.donors)
        # The fetch's report knows a donor by its address, or by its name if it has no address.
        donor_names = {donor.address or donor.name: donor.name for donor in transfer.donors}
        presence.log.info("recovering step=%d from=%s", step, ",".join(donor_names.values()))
        is_in_place = self._may_overwrite(move)
        fetch = presence.transport.fetch(transfer, Arrival(own, in_place=is_in_place))
        report = fetch.report
        progress_template = RecoveryReport(
            quorum_id=move.quorum.id, step=step, transport=presence.transport.name
        )
        with (
            presence.fetching(fetch, move.quorum.id),
            reporting_progress(progress_template, donor_names, report, self._publish_report),
        ):
            if is_in_place:
                self._is_torn = True
            state = fetch.run()
        prepare_ms = max(0.0, report.prepared_at - started_at) * 1e3
        summary = (
            f"step={step} from={transfer.donors[0].name} prepare_ms={prepare_ms:.1f} "
            f"fetch_ms={_ms_since(started_at):.1f} bytes={report.total_bytes} "
            f"sent={sum(report.bytes_from.values())} donors={len(report.bytes_from) or 1} "
            f"retries={report.retries} digest_errors={report.digest_errors}"
        )
        self._fetched = (state, summary)

    def _may_overwrite(self, move: Recover) -> bool:
        """Return whether the fetch may write straight into this process's own tensors.

        A failed transfer would leave them partly overwritten. So the answer is no in these cases:

        - The group has other ranks, and all must apply their parts together.
        - The group was evicted. Its state was the job's once, and may be the last one left.
        - The history has just begun. If the donor dies, this group may have to begin the history
          from its own initial state.
        """
        replica = self._presence.replica
        has_just_begun = move.lineage.step <= replica.config.start_step
        return self._presence.group_size == 1 and replica.evictions == 0 and not has_just_begun

    def _publish_report(self, report: RecoveryReport) -> None:
        """Have the heartbeats carry this report."""
        self._presence.run(lambda now: self._presence.replica.show_recovery(report, now))

    def apply(self) -> None:
        """Apply the fetched state, now that every rank of this group has its part.

        The machine already counts the group as holding the state. So the state is loaded even if
        the barrier fails, as when a donor dies.
        """
        assert self._quorum is not None
        with reporting_failure(self._presence, self._quorum.id):
            self._wait_in_transfer_barrier()
        self._load_fetched()

    def _load_fetched(self) -> None:
        assert self._fetched is not None
        state, summary = self._fetched
        self._fetched = None
        started_at = time.monotonic()
        self._state.load(state)
        if self._runs_along:
            self._is_torn = True
        else:
            self.note_whole()
        self._presence.log.info("recovered %s apply_ms=%.1f", summary, _ms_since(started_at))


def _ms_since(started_at: float) -> float:
    return (time.monotonic() - started_at) * 1e3

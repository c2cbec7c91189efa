"""Live state of this member: what is registered, how it is offered to joiners, and how a joiner takes it over."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

import msgspec

from everstep.collectives.process_group import Membership
from everstep.core.member.replica_events import (
    BarrierEnded,
    CollectiveFailed,
    ReadyToJoin,
    Recover,
    StateRecovered,
)
from everstep.core.messages import Activity
from everstep.core.recovery import (
    DETAIL_CHARS_MAX,
    Claim,
    RecoveryOutcome,
    RecoveryPlan,
    RecoveryReport,
)
from everstep.core.types import NO_ROUND, Lineage, Quorum, QuorumId
from everstep.engine.journal import StepJournal
from everstep.engine.presence import Presence
from everstep.engine.rank_exchange import RankExchange
from everstep.errors import (
    ConfigError,
    PeerLost,
    RecoveryFailed,
    RemoteProtocolError,
    StepInterrupted,
)
from everstep.recovery import Arrival, FetchReport, Meeting, Peer, Snapshot, Transfer

LOOK_S = 0.25  # between two looks at a fetch
WAIT_SLICE_S = 0.5  # so that Python runs signal handlers while it waits
FETCH_AGAIN_S = (0.05, 2.0)


class Stateful(Protocol):
    """torch's modules, optimizers, schedulers, scalers and the like."""

    def state_dict(self) -> dict[str, object]: ...

    def load_state_dict(self, state_dict: dict[str, object], /) -> object: ...


Save = Callable[[], Mapping[str, object]]
Load = Callable[[dict[str, object]], object]


class Checkpoints:
    """The job's state on disk. This one is what a script without a Checkpointer has: nowhere. Training thread."""

    since_due_s = 0.0
    """Since the last one was due, whoever wrote it."""
    is_asked_for = False
    """This group writes one before the next step."""
    saved_at: float | None = None
    """When the newest was made that this process has written, or begun with (monotonic)."""

    saves_to = ""
    """The folder, where this one knows it."""
    saved_job = ""
    """Names the job in its checkpoints, over all its starts."""

    def open(self, rank: int, ranks: int) -> None:
        """`rank` of `ranks` of this replica group. Raises ConfigError."""

    def newest(self) -> int | None:
        """The step of the newest: where this process would begin a new history."""
        return None

    def load(self, step: int, own: Mapping[str, object]) -> dict[str, object] | None:
        """What was saved after `step`; None if it is in place already. Raises ConfigError if it does not fit `own`."""
        raise NotImplementedError

    def begin_history(
        self,
        lineage: Lineage,
        own: Callable[[], Mapping[str, object]],
        *,
        is_expected: bool,
    ) -> tuple[int, dict[str, object] | None] | None:
        """Read what a history begins with. Return its step and what `load` does, or None.

        `is_expected`: the step of `lineage` is that of a checkpoint, not of the script's own state.
        """
        newest = self.newest()
        if newest is None and not is_expected:
            return None
        if newest != lineage.step:
            found = "this group has none" if newest is None else f"the newest is of step {newest}"
            raise RecoveryFailed(
                f"the job was to begin with the checkpoint of step {lineage.step}, but {found}: "
                "let all groups see the same checkpoints, and start this one again"
            )
        return lineage.step, self.load(lineage.step, own())

    def meet_groups(self, history: str, saved_job: str, folders: Mapping[str, str]) -> None:
        """Learn in a new quorum what its holders of the state know, and each group's folder."""

    def state_replaced(self, since_due_s: float) -> None:
        """By a checkpoint, or by the state of another group."""

    def is_due(self, step: int) -> bool:  # noqa: ARG002
        """Asked once after each committed step; of several ranks of a group the leader's answer counts."""
        return False

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:
        """`is_first`: of the groups that made this step. That one writes."""

    def save(self, state: Mapping[str, object]) -> None:
        """Returns when `state` may change again."""

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """Write the last one, unless others go on with the job (None). Returns when nothing is being written."""


class LiveState:
    """Everything that a joiner copies, by name. The training thread's own.

    Some of it the scripts may have made while they trained: a new optimizer, say, when layers were unfrozen. A joiner's
    does so in its first step; then the new part gets what was recovered for it.
    """

    def __init__(self) -> None:
        self._parts: dict[str, tuple[Save, Load]] = {}
        self._recovered: dict[str, object] = {}  # until this group has made a step
        self._late: dict[str, None] = {}  # parts that were made, or have changed, since
        self.checkpoints = Checkpoints()
        # How this rank agrees with the others of its group. It is there once the Manager has started.
        self.ranks: RankExchange | None = None
        # What this group begins with has come from a checkpoint, not from another group.
        self.is_from_checkpoint = False

    def register(self, name: str, save: Save, load: Load, *, may_replace: bool) -> None:
        if name in self._parts and not may_replace:
            raise ConfigError(_GIVE_NAMES.format(name))
        self._parts[name] = (save, load)
        self.load_again(name)

    def check_place(self, name: str, load: Load) -> None:
        """Raises ConfigError if something else has taken this name, and what `load` is of is used all the same."""
        if self._parts[name][1] != load:
            raise ConfigError(_GIVE_NAMES.format(name))

    def save(self) -> dict[str, object]:
        return {name: dict(save()) for name, (save, _) in self._parts.items()}

    def load(self, state: dict[str, object], *, is_from_checkpoint: bool = False) -> None:
        """Apply a state whose every byte is verified."""
        self.is_from_checkpoint = is_from_checkpoint
        self._recovered, self._late = state, dict.fromkeys(self._parts)
        self.load_late()

    def load_again(self, name: str) -> None:
        """This part has changed: it gets what was recovered for it when the script goes on."""
        if name in self._recovered:
            self._late[name] = None

    def load_late(self) -> None:
        while self._late:
            name = next(iter(self._late))
            del self._late[name]
            part = self._recovered[name]
            assert isinstance(part, dict)
            self._parts[name][1](part)

    def end_first_step(self) -> None:
        """Raises ConfigError if it has recovered something that its script has not made."""
        unknown = [name for name in self._recovered if name not in self._parts]
        self._recovered = {}
        self.is_from_checkpoint = False
        if unknown:
            raise ConfigError(
                f"the others' scripts have registered {unknown}, and this one has not: run the same script everywhere"
            )


_GIVE_NAMES = "{!r} is registered already; give the second object a name of its own"


@contextlib.contextmanager
def watched(
    first: RecoveryReport,
    names: Mapping[str, str],
    fetch: FetchReport,
    show: Callable[[RecoveryReport], object],
) -> Iterator[None]:
    """Within it a fetch runs: calls `show` at its start, a few times a second on a thread, and at its end.

    `names`: the donors', by what `fetch` has for them.
    """
    began_at, is_over = time.monotonic(), threading.Event()

    def look(outcome: RecoveryOutcome = RecoveryOutcome.FETCHING, detail: str = "") -> None:
        seconds, lost, done_bytes = time.monotonic() - began_at, dict(fetch.lost), fetch.done_bytes
        report = msgspec.structs.replace(
            first,
            outcome=outcome,
            detail=detail[:DETAIL_CHARS_MAX],
            done_bytes=done_bytes,
            total_bytes=fetch.total_bytes,
            bytes_per_s=round(done_bytes / seconds) if seconds > 0 else 0,
            seconds=seconds,
            donors=tuple(name for url, name in names.items() if url not in lost),
            retries=fetch.retries,
            digest_errors=fetch.digest_errors,
            transport=first.transport if fetch.bytes_from else "",
        )
        show(report)

    def watch() -> None:
        while not is_over.wait(LOOK_S):
            look()

    show(msgspec.structs.replace(first, donors=tuple(names.values()), transport=""))
    watcher = threading.Thread(target=watch, name="everstep-fetch-watch", daemon=True)
    watcher.start()
    outcome, detail = RecoveryOutcome.DONE, ""
    try:
        yield
    except BaseException as error:
        outcome = (
            RecoveryOutcome.CUT_SHORT
            if isinstance(error, StepInterrupted)
            else RecoveryOutcome.FAILED
        )
        detail = _first_line(error)
        raise
    finally:
        is_over.set()
        watcher.join()
        look(outcome, detail)


@contextlib.contextmanager
def reporting(presence: Presence, quorum_id: QuorumId) -> Iterator[None]:
    """A collective that fails in here is told to the machine, which says how to go on, and raises no further."""
    try:
        yield
    except StepInterrupted as error:
        peer = error.peer if isinstance(error, PeerLost) else None
        presence.feed(CollectiveFailed(quorum_id, peer, _first_line(error)))


class RankClaim(msgspec.Struct, frozen=True, array_like=True):
    """A member's claim, of one rank of it: how many ranks the group has, and where this one serves its live state.

    `recovery` is "" for rank 0: its address stands in the quorum. `transport`: the name of its recovery transport,
    which must be the same on all. `saves_to` and `saved_job` are those of its Checkpoints.
    """

    claim: Claim
    group_size: int = 1
    recovery: str = ""
    transport: str = "http"
    saves_to: str = ""
    saved_job: str = ""
    # Release 0.2 does not warm its process group up. All members do so, or none.
    warms_up: bool = False


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(RankClaim).decode


def _check_alike(claims: Sequence[RankClaim], rank: int) -> None:
    """Every member must have as many ranks per group, and the same transport, as the first one with the state."""
    first = next((claim for claim in claims if claim.claim.lineage is not None), claims[0])
    if claims[rank].group_size != first.group_size:
        raise ConfigError(
            f"this replica group has {claims[rank].group_size} ranks, the others have {first.group_size}: start every "
            "group with the same --nproc-per-node and --nnodes"
        )
    if claims[rank].transport != first.transport:
        raise ConfigError(
            f"this member recovers live state by recovery_transport={claims[rank].transport!r}, the others by "
            f"{first.transport!r}: start every replica group with the same"
        )


class Recovery:
    """Brings this rank into a quorum: builds its group, lends live state to who needs it, takes over that of others.

    Of the training thread, one after the other: `settle`, where the machine says so `fetch`, and then `apply`. Bytes
    travel on the transport's own threads.
    """

    def __init__(self, presence: Presence, state: LiveState) -> None:
        self._presence = presence
        self._state = state
        self._quorum: Quorum | None = None  # settled in
        self._round = NO_ROUND  # the last failure then
        self._rank = 0  # there
        # where each member's rank of this group rank serves its state
        self._addresses: Sequence[str] = ()
        # waits to be applied; and what to say then
        self._fetched: tuple[dict[str, object], str] | None = None
        self._fetch_again_s = FETCH_AGAIN_S[0]
        self._is_torn = False  # this member's own tensors hold neither the old state nor a new one
        self._has_begun = -1  # after how many evictions it last had a state to train with
        # The step of the state that the script has made, or loaded by itself.
        self._own_step = presence.replica.config.start_step
        # The step of the checkpoint that was read, while the machine does not know it yet.
        self._read_step: int | None = None
        state.ranks = RankExchange(presence)

    # ---- disk

    @property
    def checkpoints(self) -> Checkpoints:
        return self._state.checkpoints

    def save_if_due(self) -> None:
        """Between two steps."""
        if self.checkpoints.is_asked_for:
            with self._presence.section("checkpoint"):
                self.checkpoints.save(self._state.save())

    def _hold(self, lineage: Lineage) -> None:
        """Have the state that this member is said to hold. A history begins with a checkpoint.

        Raises RecoveryFailed if it cannot have it, ConfigError if the checkpoint does not fit this
        script.
        """
        evictions = self._presence.replica.evictions
        if self._has_begun != evictions:
            self._read_step = None
            with self._presence.section("checkpoint"):
                self._read_checkpoint(lineage)
            # Talk among the ranks has ended the Stepper's mark.
            self._presence.mark(Activity.WAITING)
        self._has_begun = evictions
        if self._is_torn:
            raise RecoveryFailed(
                "a new history was to begin with this process's weights, but a transfer of live state that did not end "
                "has overwritten a part of them: start this replica group again"
            )

    def _read_checkpoint(self, lineage: Lineage) -> None:
        is_expected = lineage.step != self._own_step
        read = self.checkpoints.begin_history(lineage, self._state.save, is_expected=is_expected)
        if read is not None:
            self._read_step, state = read
            if state is not None:
                self._state.load(state, is_from_checkpoint=True)
            self._is_torn = False

    def _begins_at(self, lineage: Lineage) -> bool:
        """Tell whether the history begins at the step that was read. If not, have it begin there.

        The newest checkpoint may have proved damaged. The other groups take the step from this
        one's claim, so nobody else must be told.
        """
        presence, step = self._presence, self._read_step
        if step is None or step == lineage.step or presence.group_rank > 0:
            self._read_step = None
            return True
        with presence.changed:
            # A frozen member has told its step to a failure round, which must end with that one.
            if not presence.replica.is_frozen and presence.replica.lineage == lineage:
                presence.feed(ReadyToJoin(step))
        return False

    # ---- a new quorum

    def settle(self, quorum: Quorum, claim: Claim, journal: StepJournal) -> None:
        """Build its group and meet the others; lend the state to who needs it, until he has it. Raises as they do.

        In the middle of a step all come to the results that the script of any of them was given.
        """
        presence = self._presence
        if claim.lineage is not None:
            self._hold(claim.lineage)
            if not self._begins_at(claim.lineage):
                return
        with presence.changed:
            rank, round_ = presence.replica.rank, presence.replica.round
        if rank is None:
            return
        group = presence.group
        if self._quorum is not None and round_ != self._round:
            # others may wait in it for this member, where no notice has ended that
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
            presence.own_recovery,
            transport=presence.transport.name,
            saves_to=self.checkpoints.saves_to,
            saved_job=self.checkpoints.saved_job,
            warms_up=True,
        )
        claims = tuple(map(_unpack, group.configure(membership, _pack(own))))
        _check_alike(claims, rank)
        self._tell_checkpoints(quorum, claims)
        self._quorum, self._rank = quorum, rank
        self._addresses = [
            c.recovery or m.recovery for c, m in zip(claims, quorum.members, strict=True)
        ]
        if all(c.warms_up for c in claims):
            group.warm_up()
        units = [c.claim.units for c in claims]
        if min(units) < max(units):
            journal.level(group, claim.units, min(units), max(units))
        presence.feed(BarrierEnded(quorum.id, tuple(c.claim for c in claims)))
        plan = self._await_plan(quorum)
        if plan is not None:
            group.release_previous()
            if plan.source_of and rank not in plan.source_of:
                self._lend(plan)

    def _tell_checkpoints(self, quorum: Quorum, claims: Sequence[RankClaim]) -> None:
        members = zip(quorum.member_ids, claims, strict=True)
        folders = {member.replica_id: claim.saves_to for member, claim in members}
        for claim in claims:
            if claim.claim.lineage is not None:
                self.checkpoints.meet_groups(claim.claim.lineage.history, claim.saved_job, folders)
                return

    def _await_plan(self, quorum: Quorum) -> RecoveryPlan | None:
        """Once the other ranks of this group have met theirs; None when something else has happened to the quorum."""
        presence = self._presence
        with presence.changed:
            replica = presence.replica
            while replica.awaits_plan and replica.quorum == quorum:
                presence.check()
                presence.changed.wait(WAIT_SLICE_S)
            is_current = replica.quorum is not None and replica.quorum.id == quorum.id
            return replica.plan if is_current and not replica.is_frozen else None

    def _transfer(self, lineage: Lineage, joiner: int, donors: Sequence[int]) -> Transfer:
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

    def _meet(self) -> None:
        """Of donors and joiners. However long: who dies ends it, or the notice of his death, where it is heeded."""
        self._presence.group.meet(is_patient=self._presence.replica.config.aborts_on_notice)

    # ---- a donor

    def _lend(self, plan: RecoveryPlan) -> None:
        """Offer the state where the plan says so, and keep still until all joiners have theirs: it is the live tensors.

        It costs no step any time: the step at hand cannot commit before they have it and contribute. Raises as a
        collective does; then, too, nobody reads any more what may change from here on.
        """
        presence, started_at = self._presence, time.monotonic()
        said = ""
        joiners = plan.receivers_of(self._rank)
        with contextlib.ExitStack() as lent:
            if joiners:
                with presence.section("snapshot"):
                    transfers = [
                        self._transfer(plan.lineage, each, plan.donors_of(each)) for each in joiners
                    ]
                    snapshot = Snapshot.lend(self._state.save())
                    lent.callback(presence.transport.withdraw, transfers[0].key)
                    lent.callback(snapshot.revoke)  # before that
                    presence.transport.offer(snapshot, transfers)
                names = ",".join(transfer.joiner.name for transfer in transfers)
                said = f"step={plan.lineage.step} to={names} bytes={snapshot.total_bytes}"
                presence.log.debug(
                    "offering %s snapshot_ms=%.1f", said, (time.monotonic() - started_at) * 1e3
                )
                started_at = time.monotonic()
            with presence.changed:
                presence.replica.book(presence.replica.next_move(), started_at)
            self._meet()
        if said:
            presence.log.debug("sent %s send_ms=%.1f", said, (time.monotonic() - started_at) * 1e3)

    # ---- a joiner

    def fetch(self, move: Recover) -> None:
        """This rank's part of the state; a group of one rank goes on with it. Raises ConfigError if it does not fit."""
        presence, quorum_id = self._presence, move.quorum.id
        try:
            self._fetch(move)
        except StepInterrupted:
            return  # frozen: the machine has left this quorum already
        except (RecoveryFailed, RemoteProtocolError) as error:
            presence.log.warning(
                "recovery failed: %s; trying again in %.2f s", error, self._fetch_again_s
            )
            presence.feed(
                CollectiveFailed(quorum_id, move.source, f"recovery: {_first_line(error)}")
            )
            with presence.changed:
                presence.changed.wait(self._fetch_again_s)
            self._fetch_again_s = min(2 * self._fetch_again_s, FETCH_AGAIN_S[1])
            return
        self._fetch_again_s = FETCH_AGAIN_S[0]
        if presence.group_size > 1:
            presence.feed(StateRecovered(quorum_id))
            return
        with reporting(presence, quorum_id):
            self._meet()
            self._put_in_place()
            presence.feed(StateRecovered(quorum_id))

    def _fetch(self, move: Recover) -> None:
        """From the donors, verified."""
        presence, started_at, step = self._presence, time.monotonic(), move.lineage.step
        own = self._state.save()
        transfer = self._transfer(move.lineage, self._rank, move.donors)
        names = {donor.address or donor.name: donor.name for donor in transfer.donors}
        presence.log.info("recovering step=%d from=%s", step, ",".join(names.values()))
        is_in_place = self._may_overwrite(move)
        fetch = presence.transport.fetch(transfer, Arrival(own, in_place=is_in_place))
        report = fetch.report
        first = RecoveryReport(
            quorum_id=move.quorum.id, step=step, transport=presence.transport.name
        )
        with presence.fetching(fetch, move.quorum.id), watched(first, names, report, self._show):
            self._is_torn |= is_in_place
            state = fetch.run()
        prepare_ms = max(0.0, report.prepared_at - started_at) * 1e3
        self._fetched = (
            state,
            f"step={step} from={transfer.donors[0].name} prepare_ms={prepare_ms:.1f} "
            f"fetch_ms={(time.monotonic() - started_at) * 1e3:.1f} bytes={report.total_bytes} "
            f"sent={sum(report.bytes_from.values())} donors={len(report.bytes_from) or 1} retries={report.retries} "
            f"digest_errors={report.digest_errors}",
        )

    def _may_overwrite(self, move: Recover) -> bool:
        """The state may land in this process's own tensors, and be lost when the transfer fails.

        Not where other ranks must apply theirs together with it; not over a state that was the job's once, which may
        be the last one; not at the beginning of a history, when the founder's death makes founders of the others.
        """
        replica = self._presence.replica
        is_first = move.lineage.step <= replica.config.start_step
        return self._presence.group_size == 1 and replica.evictions == 0 and not is_first

    def _show(self, report: RecoveryReport) -> None:
        """In the heartbeats."""
        self._presence.run(lambda now: self._presence.replica.show_recovery(report, now))

    def apply(self) -> None:
        """Every rank of this group has its part: it holds the state, whatever becomes of those who lent it."""
        assert self._quorum is not None
        with reporting(self._presence, self._quorum.id):
            self._meet()
        self._put_in_place()

    def _put_in_place(self) -> None:
        assert self._fetched is not None
        (state, said), self._fetched = self._fetched, None
        started_at = time.monotonic()
        self._state.load(state)
        self._is_torn, self._has_begun = False, self._presence.replica.evictions
        self._read_step = None
        self._presence.log.info(
            "recovered %s apply_ms=%.1f", said, (time.monotonic() - started_at) * 1e3
        )


def _first_line(error: BaseException) -> str:
    return str(error).partition("\n")[0][:200]

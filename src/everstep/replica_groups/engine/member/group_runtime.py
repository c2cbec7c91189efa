"""The MemberRuntime of the leader and of the followers in a replica group of several ranks.

A MemberRuntime connects one process to the job (runtime.py). Only the leader has a link to the
lighthouse. Each follower has its channel instead, with a thread of its own.

At the start, the followers find the leader through a torch Store (leader_address.py).

The group fails as a whole (docs/internals/protocol.md). When a rank crashes or is killed, the
others immediately abort their collectives and raise GroupFailed in the script. The leader closes
its link, so that the lighthouse sees the group fail. If a script has not ended after EXIT_GRACE_S,
its process exits.

The exception is a rank that runs under an agent and has finished its training loop
(`is_after_loop`). It may be exporting the model, so another rank's failure does not end it.
"""

import collections
import dataclasses
import logging
import math
import os
import secrets
import threading
import time

import msgspec

from everstep.core.batches.evidence import Death
from everstep.core.member.attempts import Beginning, Outcome
from everstep.core.member.follower import Follower
from everstep.core.member.group_messages import (
    FromRank,
    GroupEnds,
    RankBeat,
    RankDid,
    RankDies,
    ToFollower,
    ToLeader,
)
from everstep.core.member.leader import Leader
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import AskToLeave, Leave
from everstep.core.messages import Activity, Goodbye
from everstep.core.types import DETAIL_CHARS_MAX, QuorumId
from everstep.errors import GroupDrained, GroupFailed
from everstep.link.discovery.local_lighthouses import token_for, wait_for_start
from everstep.net.threads import call_later
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.engine.member.group_channel import GroupClient, GroupServer
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.member.leader_address import STARTUP_MARGIN_S, LeaderAddress
from everstep.replica_groups.engine.member.runtime import WAIT_SLICE_S, MemberRuntime
from everstep.replica_groups.engine.member.script_status import lingering_place
from everstep.settings.config import ManagerSettings
from everstep.settings.redaction import redacted

# Once the script has ended on some rank, another rank waits this long for a step to advance.
ABANDONED_S = 60.0
# The size of the queue of requests to leave. When it is full, the oldest request is dropped.
REQUESTS_TO_LEAVE_MAX = 64
# After its group has failed, the script has this long to end by itself.
EXIT_GRACE_S = 5.0
# No quorum has a higher id, so an abort up to this one aborts them all.
EVERY_QUORUM = QuorumId((1 << 31) - 1, (1 << 32) - 1)

_ABANDONED = (
    "the script has exited on another rank of this replica group, and this rank has waited "
    f"{ABANDONED_S:g} s for it: all ranks must run the same steps"
)
_EVICTED_AT_END = "this replica group was evicted, and cannot rejoin: the script has exited on another of its ranks"

log = logging.getLogger("everstep")


def _check_same_backend(backends: dict[int, str]) -> None:
    """Raise GroupFailed if only some ranks use NCCL. They would wait for the rest in its setup."""
    on_cpu = sorted(rank for rank, backend in backends.items() if backend == "gloo")
    if on_cpu and "nccl" in backends.values():
        raise GroupFailed(
            f"ranks {on_cpu} of this replica group use gloo, but its other ranks use nccl. A GPU "
            "may be missing: check nvidia-smi and CUDA_VISIBLE_DEVICES for those ranks"
        )


def make_runtime(
    settings: ManagerSettings, replica: ReplicaConfig, host: str | None
) -> MemberRuntime:
    """Return the kind of MemberRuntime that fits this rank's place in its replica group."""
    if settings.token is None and settings.lighthouse is not None:
        # A worker that was started by hand has no token. If its user runs the job's lighthouse on
        # this host, use that lighthouse's token. The lighthouse may be yet to start.
        wait_for_start(settings.lighthouse, settings.connect_timeout_s, "EVERSTEP_LIGHTHOUSE")
        settings = dataclasses.replace(settings, token=token_for(settings.lighthouse))
    if settings.group.size == 1:
        return MemberRuntime(settings, replica, host)
    if settings.group.rank == 0:
        return LeaderRuntime(settings, replica, host)
    return FollowerRuntime(settings, replica, host)


class RankRuntime(MemberRuntime):
    """What the leader's runtime and the followers' have in common: how they leave and fail."""

    _channel: GroupServer | GroupClient | None = None
    _exit_timer: threading.Timer | None = None

    def __init__(self, settings: ManagerSettings, config: ReplicaConfig, host: str | None) -> None:
        super().__init__(settings, config, host)
        self._leader_address = LeaderAddress(settings, self.token)
        # Requests to leave wait here until the channel's thread feeds them to the state machine.
        # A signal handler may add one, and must not take a lock. A deque needs no lock.
        self._requests_to_leave: collections.deque[AskToLeave] = collections.deque(
            maxlen=REQUESTS_TO_LEAVE_MAX
        )

    def _connect_group_peers(self, store: str, key: bytes) -> None:
        """Set up the exchange among this group's ranks, through the store that the leader hosts."""
        self.group_peers = GroupPeers(
            self,
            store=store,
            key=key,
            host=self._addresses.collectives,
            timeout_s=self._settings.collective_timeout_s,
            is_watched=self._settings.lighthouse is not None or bool(self._worker_name),
            environ=self._settings.nccl_environment,
        )

    # ---- waiting and leaving

    def check_within(self, timeout_s: float) -> None:
        """Do as `check`, but wait that long for an error."""
        # `check` returns None, so the wait continues until it raises.
        with self.changed:
            self.changed.wait_for(self.check, timeout_s)

    def leaves_without_group_peer(self) -> bool:
        return self._leaves and self.replica.departure.has_some_script_ended

    @property
    def _leaves(self) -> bool:
        # A follower has also left once the leader's script has ended, without any request.
        return self.replica.is_departing or self.replica.departure.has_left

    @property
    def _has_everyone_left(self) -> bool:
        if self._driver is None:
            # The start has failed before the machine was made.
            return False
        return isinstance(self.replica, Leader | Follower) and self.replica.have_all_scripts_ended

    def _leave(self, reason: str) -> None:
        """Wait until every rank has left. Then the leader sends Goodbye for the group.

        The wait has no limit, since another rank may be saving or exporting the model. A rank that
        waits for this one instead fails the group (`check_not_abandoned`), unless the group was
        asked to leave. The ranks hear of such a request at different places of their scripts.
        """
        self.feed(Leave(reason, self.has_finished))
        if self.group_peers is not None and self._leaves:
            # This ends the wait of a rank that is in a collective which this one never begins.
            self.group_peers.abort()
        try:
            with self.timekeeper.waiting():
                self.wait_until(lambda _: self._has_everyone_left, math.inf)
        except GroupFailed:
            if not self.is_after_loop:
                raise

    def check_not_abandoned(self) -> None:
        """Raise GroupFailed if this rank waits in vain for another whose script has ended."""
        if self.replica.can_never_rejoin:
            raise GroupFailed(_EVICTED_AT_END)
        if self._is_abandoned():
            raise GroupFailed(_ABANDONED)

    def _is_abandoned(self) -> bool:
        if not self.replica.departure.has_some_script_ended:
            return False
        activity, seconds = self.replica.stopwatch.activity_at(time.monotonic())
        return activity is Activity.WAITING and seconds >= ABANDONED_S

    def ask_to_leave(self, grace_s: float) -> None:
        """Note the request to leave. Any thread may call this, and so may a signal handler.

        This takes no lock, since a thread that a signal has interrupted may hold it. The channel's
        thread passes the request on, at the latest when a follower sends its next heartbeat.
        """
        self._requests_to_leave.append(AskToLeave(grace_s))

    # ---- on the thread of the channel, which connects the leader and its followers

    def _feed_from_channel(self, message: FromRank | ToFollower | None = None) -> None:
        """Feed the state machine the waiting requests to leave, if any, and then the message."""
        assert self._driver is not None
        try:
            while self._requests_to_leave:
                self.feed(self._requests_to_leave.popleft())
            if message is not None:
                self._driver.receive(message)
            # A training thread that is blocked in a collective of the ranks cannot check this.
            if (
                self.group_peers is not None
                and self.group_peers.is_waiting
                and self._is_abandoned()
            ):
                self._fail_group(_ABANDONED)
        except Exception as error:
            # A bug must reach the training thread, which would otherwise wait for an answer.
            self.on_failed(error)

    def _fail_group(self, detail: str) -> None:
        """Abort everything, and make the script raise GroupFailed. Later calls do nothing."""
        with self.changed:
            if self._error is not None:
                return
            self._error = GroupFailed(f"this replica group has failed: {detail}")
            self.process_group.abort(EVERY_QUORUM)
            if self.group_peers is not None:
                self.group_peers.abort()
            if self._current_fetch is not None:
                self._current_fetch.abort()
            self.changed.notify_all()
        if self.is_after_loop:
            return
        self.log.error(
            "this group has failed (%s); exiting so that its launcher can restart it",
            detail,
        )
        self._exit_timer = call_later(EXIT_GRACE_S, self._exit)

    def _exit(self) -> None:
        """End the process, since its script has not ended after the failure of its group."""
        if self.is_after_loop:
            return
        log.error(
            "the script did not exit within %g s of the failure of its group: exiting", EXIT_GRACE_S
        )
        os._exit(1)

    def _close_servers(self) -> None:
        if self._exit_timer is not None:
            # The Manager has ended in time, so the process need not be ended by force.
            self._exit_timer.cancel()
        super()._close_servers()
        if self._channel is not None:
            self._channel.close()
        if self.group_peers is not None:
            self.group_peers.close()


class LeaderRuntime(RankRuntime):
    """Rank 0 of a group. It has the link to the lighthouse, and speaks for the whole group."""

    _channel: GroupServer | None = None
    # The exception that has ended the script, if any. The followers are told of it.
    _ended_by: BaseException | None = None
    # The ranks exchange values through this store, which the leader hosts.
    _group_peers_store: HostedStore | None = None

    def _start(self) -> None:
        secret = secrets.token_hex(16)
        key = self._leader_address.auth_key(secret)
        self._channel = GroupServer(self.group_size, key, self)
        address = self._channel.listen(self._addresses.collectives)
        self._group_peers_store = HostedStore(self._addresses.collectives, key)
        store = self._group_peers_store.address
        self._connect_group_peers(store, key)
        self._leader_address.publish(address, secret, store)
        missing = self._channel.wait_complete(self._settings.connect_timeout_s + STARTUP_MARGIN_S)
        if missing:
            raise GroupFailed(
                f"ranks {missing} of this replica group did not connect to rank 0 in time; "
                f"is WORLD_SIZE={self.group_size} correct?"
            )
        _check_same_backend({0: self._settings.backend, **self._channel.backends})
        # The lighthouse is told the name that each rank has got from its agent ("" without an
        # agent), and the versions of Everstep that the ranks run.
        workers = (self._worker_name, *self._channel.workers())
        releases = tuple(sorted({*self._config.releases, *self._channel.releases}))
        self._config = dataclasses.replace(
            self._config, workers=workers if any(workers) else (), releases=releases
        )
        super()._start()

    def _make_machine(self, config: ReplicaConfig) -> Leader:
        return Leader(config, self.group_size, time.monotonic())

    @property
    def leader(self) -> Leader:
        assert isinstance(self.replica, Leader)
        return self.replica

    def begin_attempt(self) -> Beginning:
        with self.changed:
            # If the group has left the job, the followers may know that already. They would not
            # follow the leader into a new attempt, so the leader must not begin one.
            if self.leader.departure.has_left:
                raise GroupDrained
            self._run(lambda _: self.leader.begin_attempt())
            return self.leader.beginning()

    def agree_on_outcome(self, outcome: Outcome) -> Outcome:
        """Tell the followers how this attempt at a step has ended, and return that outcome."""
        self._run(lambda _: self.leader.end_attempt(outcome))
        return outcome

    def _send_to_ranks(self, message: object) -> None:
        assert self._channel is not None
        assert isinstance(message, ToFollower)
        self._channel.send(message)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._ended_by = error
        super().__exit__(kind, error, trace)

    def _close_servers(self) -> None:
        # Unless all ranks have left, the leader's end fails the group. Tell the followers why.
        if self._channel is not None and not self._has_everyone_left:
            why = self._ended_by or self._error
            detail = (
                f"rank 0 ended: {type(why).__name__}: {why}" if why is not None else "rank 0 ended"
            )
            self._channel.send(GroupEnds(detail[:500]))
        super()._close_servers()
        if self._group_peers_store is not None:
            self._group_peers_store.close()

    # ---- what the channel calls, on its own thread (the protocol LeaderHandler)

    def on_rank(self, rank: int, message: ToLeader) -> None:
        if isinstance(message, RankDies):
            self.note_own_death(message.death)
        elif self._driver is not None:
            self._feed_from_channel(FromRank(rank, message))
        elif isinstance(message, RankDid) and isinstance(message.event, AskToLeave):
            # The machine does not exist yet, so the request is kept for it.
            self._requests_to_leave.append(message.event)

    def on_rank_lost(self, rank: int, detail: str) -> None:
        """Fail the group, and tell the lighthouse and the followers, unless all ranks have left."""
        if self._has_everyone_left:
            return
        detail = f"rank {rank} ended ({detail})"
        self._fail_group(detail)
        if self._client is not None:
            goodbye = Goodbye(
                redacted(detail)[:DETAIL_CHARS_MAX], is_failure=True, death=self._death
            )
            self._client.close(goodbye, timeout_s=0.2)
        assert self._channel is not None
        self._channel.send(GroupEnds(detail))


class FollowerRuntime(RankRuntime):
    """Any rank but rank 0. It follows the leader, and has no link to the lighthouse."""

    _channel: GroupClient | None = None

    def _start(self) -> None:
        if self._settings.lighthouse is not None:
            self.recovery_address = self._open_servers()
        self._start_machine(self._config)
        self._channel = GroupClient(
            self.group_rank, self, self._worker_name, self._settings.backend
        )
        timeout_s = self._settings.connect_timeout_s + STARTUP_MARGIN_S
        try:
            self._channel.connect(self._leader_address.locate, timeout_s)
        except OSError as error:
            raise GroupFailed(
                f"the leader (rank 0) of this replica group was not found: {error}"
            ) from error
        # `locate` has read the address and key of the group peers' store along with the leader's.
        self._connect_group_peers(*self._leader_address.group_peers_store_access)
        # Wait for the first *view*: the leader's state, which it sends out on every change.
        if not self.wait_until(lambda _: self.follower.has_view, 2 * timeout_s):
            raise GroupFailed("the leader (rank 0) of this replica group never joined the job")

    def _make_machine(self, config: ReplicaConfig) -> Follower:
        return Follower(config)

    @property
    def follower(self) -> Follower:
        assert isinstance(self.replica, Follower)
        return self.replica

    def note_own_death(self, death: Death) -> None:
        self._send_to_ranks(RankDies(death))

    def begin_attempt(self) -> Beginning:
        with self.changed:
            return self.follower.begin_attempt()

    def agree_on_outcome(self, outcome: Outcome) -> Outcome:  # noqa: ARG002
        """Wait for the leader's outcome and return it. This rank's own does not count."""
        with self.changed:
            while (leaders_outcome := self.follower.end_attempt()) is None:
                self.check()
                self.changed.wait(WAIT_SLICE_S)
            return leaders_outcome

    def _send_to_ranks(self, message: object) -> None:
        if self._channel is not None:
            assert isinstance(message, ToLeader)
            self._channel.send(message)

    # ---- what the channel calls, on its own thread (the protocol FollowerHandler)

    def beat(self) -> tuple[RankBeat, float]:
        """Return this rank's heartbeat for the leader, and the seconds until the next one."""
        # Without a message, this only passes on a waiting request to leave.
        self._feed_from_channel()
        beat = self.follower.beat(time.monotonic())
        place = lingering_place(beat.activity, beat.activity_s)
        return msgspec.structs.replace(beat, place=place), self.follower.beat_after_s

    def on_leader(self, message: ToFollower) -> None:
        self._feed_from_channel(message)
        if isinstance(message, GroupEnds) and not self._has_everyone_left:
            self._fail_group(message.detail)

    def on_leader_lost(self, detail: str) -> None:
        if not self._has_everyone_left:
            self._fail_group(f"the leader (rank 0) ended ({detail})")

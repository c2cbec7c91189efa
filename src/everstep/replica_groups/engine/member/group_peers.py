"""How the training thread of a rank talks to its group peers: the other ranks of its replica group.

The leader (rank 0) hosts a store, through which the ranks gather small values. A process group for
tensors is built only when it is needed, as for copies of a module.

All ranks of a group enter a new quorum together. They do so in the Stepper's loop, `Stepper._drive`
(stepper.py). Suppose that rank 0 waits for rank 1 in `gather`, while rank 1 waits in that loop for
rank 0 to enter the quorum. That is a deadlock.

So call `gather` and the collectives of `GroupPeers` only outside that loop, at points where a
script could use collectives of its own: in a forward pass, in a backward pass, or after a step's
vote, for example. rank_exchange.py is the exception, and says why it is safe.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

from everstep.core.types import QuorumId, host_and_port
from everstep.errors import (
    ConfigError,
    GroupDrained,
    GroupFailed,
    OperationsDiffer,
    StepInterrupted,
)
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import Work, nothing
from everstep.replica_groups.collectives.store import StoreClient, connect_store
from everstep.replica_groups.collectives.within_group import GpuWork, WithinGroup

# The minimum timeout of a collective among the ranks, in a job without lighthouse and agent.
TIMEOUT_MIN_S = 1800.0
# The lighthouse and the agent detect a hung rank themselves, and know when one is slow on purpose.
# Gloo still wants a timeout, so it gets one that is never reached.
TIMEOUT_WHEN_WATCHED_S = 7 * 86400.0
_STORE_TIMEOUT_S = 10.0
# After a failed collective, wait this long to be told which rank has ended.
_CAUSE_TIMEOUT_S = 1.0
_KEY_PREFIX = "group peers "

_SCRIPTS_DIFFER = (
    "the ranks of this replica group hold copies of one model, but their scripts differ: this "
    "rank's next operation is {}. Call backward(), manager.allreduce() and step() in the same way "
    "on all ranks, and freeze the same layers"
)


class OwnRank(Protocol):
    """What this process knows of its group's part in the job (group_runtime.py)."""

    group_rank: int
    group_size: int

    def check(self) -> None:
        """Raise the error that has ended the group's part in the job, if there is one."""

    def check_within(self, timeout_s: float) -> None:
        """Do as `check`, but wait that long for such an error."""

    def leaves_without_group_peer(self) -> bool:
        """Return whether the group leaves the job, and one of its ranks' scripts has ended."""

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        """Mark the training thread as waiting during a block."""


class GroupPeers:
    """The training thread's connection to its group peers. All ranks must make the same calls."""

    def __init__(
        self,
        own_rank: OwnRank,
        *,
        store: str,
        key: bytes,
        host: str,
        timeout_s: float,
        is_watched: bool,
        environ: Mapping[str, str],
    ) -> None:
        """`store` is the address of the leader's store, which admits only clients with `key`.

        `is_watched` says that the job has a lighthouse or an agent.
        """
        self.rank = own_rank.group_rank
        self.size = own_rank.group_size
        self._own_rank = own_rank
        self._membership = Membership(
            # A Membership needs a quorum id. A constant will do, since the group peers never
            # change.
            quorum_id=QuorumId(epoch=0, seq=1),
            rank=self.rank,
            size=self.size,
            store=store,
            timeout_s=max(TIMEOUT_WHEN_WATCHED_S if is_watched else TIMEOUT_MIN_S, 2 * timeout_s),
            token=key,
        )
        self._group = WithinGroup(self._membership, host, environ)
        self._is_connected = False
        self.is_closed = False
        # Whether the training thread waits for another rank. Any thread may read this.
        self.is_waiting = False
        self._gather_numbers = itertools.count()

    def gather(
        self, value: bytes, meanwhile: Callable[[], object] = nothing, *, name: str = ""
    ) -> list[bytes]:
        """Return every rank's value. `meanwhile` is called periodically during the wait.

        Calls without a `name` are matched by their order, so every rank must make them. A call with
        a `name` is matched by that name instead. Give a name if some ranks may never make the call,
        as after an eviction. The other ranks must then end their wait by raising in `meanwhile`.
        """
        key = f"{_KEY_PREFIX}{name or next(self._gather_numbers)}"

        def check() -> None:
            self._own_rank.check()
            meanwhile()

        with (
            self._translating_errors(),
            self._marked_as_waiting(),
            contextlib.closing(self.connect(_KEY_PREFIX)) as client,
        ):
            return client.gather_patiently(
                key, self.rank, self.size, value, _STORE_TIMEOUT_S, check
            )

    def check_same_place(self, what: str) -> None:
        """Raise ConfigError on all ranks if one is in a collective, and not about to do `what`.

        A `gather` would not notice that rank, and each would wait for the other.
        """
        if self._is_connected:
            with self.collectives() as group:
                group.on_cpu.least(what, (), is_patient=True)

    def connect(self, key_prefix: str) -> StoreClient:
        """Open a connection to the leader's store. Any thread may call this."""
        membership = self._membership
        # The lambda says that the attempt to connect is never cancelled.
        return connect_store(
            host_and_port(membership.store),
            lambda: False,
            token=membership.token,
            key_prefix=key_prefix,
        )

    @contextlib.contextmanager
    def collectives(self, *, is_on_gpu: bool = False) -> Iterator[WithinGroup]:
        """Use the ranks' process group. Its errors become GroupFailed and ConfigError.

        The block counts as a wait, since an operation may block until all ranks have come to it.
        But an operation on a GPU is only queued. If that blocks, this rank's own GPU is behind.
        """
        with self._translating_errors():
            if not self._is_connected:
                with self._marked_as_waiting():
                    self._group.connect()
                self._is_connected = True
            with contextlib.nullcontext() if is_on_gpu else self._marked_as_waiting():
                yield self._group

    def wait(self, work: Work) -> None:
        """Wait for an operation of the ranks' process group."""
        with self._translating_errors():
            if isinstance(work, GpuWork) or work.is_completed():
                work.wait()
                return
            with self._marked_as_waiting():
                work.wait(self._raise_if_waiting_in_vain)

    def abort(self) -> None:
        """Abort the collectives among the ranks. Any thread may call this."""
        self._group.abort()

    def close(self) -> None:
        self.is_closed = True
        self._group.close()

    def _raise_if_waiting_in_vain(self) -> None:
        """Raise if the group has failed, or if it leaves the job and a group peer has ended."""
        self._own_rank.check()
        # Leaving the job is not enough. The scripts may still evaluate after their last step,
        # and a rank that stopped waiting here would leave the others waiting in their next
        # collective.
        if self._own_rank.leaves_without_group_peer():
            raise GroupDrained

    @contextlib.contextmanager
    def _marked_as_waiting(self) -> Iterator[None]:
        """Mark this rank as waiting, so that it is not mistaken for the one that is stuck."""
        with self._own_rank.waiting():
            self.is_waiting = True
            try:
                yield
            finally:
                self.is_waiting = False

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Turn a failed collective into an error for the script, since a group fails as a whole."""
        try:
            yield
        except OperationsDiffer as error:
            raise ConfigError(_SCRIPTS_DIFFER.format(error)) from None
        except StepInterrupted as error:
            # Wait briefly for a better error, which names the rank that has ended.
            self._own_rank.check_within(_CAUSE_TIMEOUT_S)
            self._raise_if_waiting_in_vain()
            raise GroupFailed(f"this replica group has failed: a rank is lost ({error})") from None

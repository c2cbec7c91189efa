"""Creates the fetches with which one rank of a joining group copies the job's state.

If each rank holds the whole model, each fetches only a *slice* from the donors, and gets the rest
from the group's other ranks (recovery/slices.py). An `Arrival` is the buffer that a fetch fills.

The ranks tell each other their addresses when the Manager starts. No fetch needs a collective of
the group, so a rank may begin one alone, and abort it at any time.
"""

import contextlib
from collections.abc import Callable

import msgspec
import xxhash

from everstep.core.member.moves import Recover
from everstep.errors import PeerLost
from everstep.replica_groups.collectives.store import StoreClient
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.recovery.http_transport import HttpTransport
from everstep.replica_groups.recovery.slices import Slices
from everstep.replica_groups.recovery.transport import Fetching, Transfer
from everstep.state.arrival import Arrival

# Up to this many consecutive ranks share their fetches. Each needs a thread, a connection and a
# chunk's buffer for every other one.
SHARING_RANKS_MAX = 16
# A rank that has not got the addresses after this time makes all its fetches alone.
ADDRESSES_TIMEOUT_S = 10.0


class SlicedFetches:
    """Creates one rank's fetches, and serves its slice. Only the training thread calls it."""

    def __init__(self, runtime: MemberRuntime, may_hold_copies: Callable[[], bool]) -> None:
        self._runtime = runtime
        # This says whether the group's ranks seem to hold copies of a module, and not shards.
        self._may_hold_copies = may_hold_copies
        self._position = runtime.group_rank % SHARING_RANKS_MAX
        first_rank = runtime.group_rank - self._position
        self._rank_count = min(SHARING_RANKS_MAX, runtime.group_size - first_rank)
        self._store_key = f"recovery addresses {first_rank}"
        # The addresses arrive on this connection to the leader's store. The first fetch reads them.
        self._store: StoreClient | None = None
        self._addresses: list[str] = []
        self._latest: Slices | None = None

    def open(self) -> None:
        """Send this rank's address to its group peers, without waiting for theirs."""
        runtime = self._runtime
        has_http = runtime.has_lighthouse and type(runtime.transport) is HttpTransport
        if runtime.group_peers is None or self._rank_count == 1 or not has_http:
            return
        address = (runtime.recovery_address or runtime.view().config.recovery).encode()
        # If the leader is gone, the group's channel reports that.
        with contextlib.suppress(PeerLost, TimeoutError):
            self._store = runtime.group_peers.connect(self._store_key)
            self._store.bring(
                self._store_key, self._position, self._rank_count, address, ADDRESSES_TIMEOUT_S
            )

    def close(self) -> None:
        self.withdraw()
        if self._store is not None:
            self._store.close()

    @property
    def is_sliced(self) -> bool:
        """Whether the latest fetch was made in slices."""
        return self._latest is not None

    def choose_primary(self, move: Recover) -> Recover:
        """Put the same donor first on all ranks, if they hold copies of the model.

        Donors differ in some bytes, such as their random states. The first donor is the *primary*,
        whose bytes count. Each quorum draws it anew, so that a broken donor does not fail every
        try. Taking turns would not do, since this group may be in only every second quorum.
        """
        if type(self._runtime.transport) is not HttpTransport or not self._may_hold_copies():
            return move
        # With one draw for all joiners, each donor would always be the primary of some of them.
        draw = f"{move.quorum.id} {move.source}"
        first = xxhash.xxh3_64_intdigest(draw.encode()) % len(move.donors)
        donors = move.donors[first:] + move.donors[:first]
        if not self._read_addresses():
            # This rank fetches without slices, and would take the first donor that answers.
            donors = donors[:1]
        return msgspec.structs.replace(move, source=donors[0], donors=donors)

    def fetch(self, transfer: Transfer, arrival: Arrival) -> Fetching:
        """Return a fetch of the whole state from donors that wait."""
        slices = self._next_slices(transfer.key, needs_check=True)
        if slices is None:
            return self._runtime.transport.fetch(transfer, arrival)
        return self._http.fetch(transfer, arrival, slices)

    def read(self, address: str, key: str, arrival: Arrival) -> Fetching:
        """Return a fetch from a donor that trains, and stops serving before its next update."""
        return self._http.read(address, key, arrival, self._next_slices(key, needs_check=True))

    def read_inexactly(self, address: str, key: str, arrival: Arrival, donor: str) -> Fetching:
        """Return a fetch from the group named `donor`, to get first weights before joining.

        That group's optimizer keeps stepping, so the pieces come from different steps. The other
        ranks' slices therefore cannot be checked against the donor's digests (`needs_check`). The
        catch-up makes the state exact later.
        """
        slices = self._next_slices(f"{key}/{donor}", needs_check=False)
        return self._http.read(address, key, arrival, slices)

    def withdraw(self) -> None:
        """Stop serving the latest fetch's slice. Ranks that still lack it ask their donors."""
        if self._latest is not None:
            self._latest.withdraw()

    @property
    def _http(self) -> HttpTransport:
        return self._runtime.open_live_transport()

    def _next_slices(self, name: str, *, needs_check: bool) -> Slices | None:
        self.withdraw()
        self._latest = None
        if self._may_hold_copies() and (addresses := self._read_addresses()):
            self._latest = Slices(
                self._http, addresses, self._position, name, needs_check=needs_check
            )
        return self._latest

    def _read_addresses(self) -> list[str]:
        """Return the addresses of the ranks that share fetches, or [] if this one fetches alone.

        Only the first call waits for the store's reply. Its result holds for all later calls.
        """
        store, self._store = self._store, None
        if store is not None:
            try:
                values = store.take(self._store_key, self._rank_count, ADDRESSES_TIMEOUT_S)
                self._addresses = [value.decode() for value in values]
            except (PeerLost, TimeoutError) as error:
                self._runtime.log.warning("this rank fetches the whole state alone: %s", str(error))
            finally:
                store.close()
        return self._addresses

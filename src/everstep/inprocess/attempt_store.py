"""The TCPStore from which a restartable function makes its process groups.

Before each attempt, restartable.py has rank 0 host the store, and the other ranks connect to it.
The function's `init_process_group()` then uses it.

The last attempt's store is kept if its host is still there, because connecting is slow: torch makes
DNS lookups for each new connection, one connection after the other.
"""

from datetime import timedelta

# torch's stubs do not export these.
from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

from everstep.core.types import Address
from everstep.inprocess.connections import STORE_CONNECT_TIMEOUT_S
from everstep.inprocess.restart_server import listen


class AttemptStore:
    """Hosts the attempt's TCPStore, or connects to it. Only the main thread uses it."""

    def __init__(self) -> None:
        self.address: Address = ("", 0)
        self._store: TCPStore | None = None
        self._is_host = False
        # How often `init_process_group` has used the store in this attempt. The count is the same
        # on all ranks. restartable.py resets it before each attempt.
        self.uses = 0

    def host(self, own_host: str) -> None:
        """Host a store on a free port of `own_host`, unless this rank hosts one that works."""
        if self._is_host and _is_alive(self._store):
            return
        self._store = None
        listener = listen(own_host)
        _, port, *_ = listener.getsockname()
        self.address = (own_host, port)
        fd = listener.detach()
        self._store = TCPStore(
            *self.address, is_master=True, wait_for_workers=False, master_listen_fd=fd
        )
        self._is_host = True

    def connect(self, address: Address) -> None:
        """Connect to the store at `address`, unless this rank has a connection to it that works."""
        # `_is_alive` pings the previous store. If the address has changed, that store's host may be
        # lost, and must not be pinged. So the address is compared first.
        if address == self.address and _is_alive(self._store):
            return
        self._store = None
        self._is_host = False
        self._store = TCPStore(
            *address, wait_for_workers=False, timeout=timedelta(seconds=STORE_CONNECT_TIMEOUT_S)
        )
        self.address = address

    def for_process_group(self, attempt_number: int) -> PrefixStore:
        """Return the store for one `init_process_group` in the attempt with this number.

        Each use gets keys of its own, because the function may make another group after
        `destroy_process_group`.
        """
        assert isinstance(self._store, TCPStore)
        prefix = f"{attempt_number}/{self.uses}"
        self.uses += 1
        return PrefixStore(prefix, self._store)


def _is_alive(store: object) -> bool:
    """Return whether the store still works. interrupt.py may have cut its connection."""
    if not isinstance(store, TCPStore):
        return False
    try:
        # A check of no keys serves as a ping.
        store.check([])
    except RuntimeError:  # includes torch's DistNetworkError
        return False
    return True

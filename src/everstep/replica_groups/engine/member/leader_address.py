"""Tells the followers of a replica group where their leader listens.

At the start, the leader publishes an entry in a torch Store that all ranks can reach, such as the
launcher's. The followers read it there (group_runtime.py). The entry has three words:

- The address of the leader's channel.
- A secret, from which the ranks derive the key that authenticates their connections.
- The address of the *group peers' store*. The leader hosts it, and the ranks exchange values in it.
"""

import datetime
import functools

import torch.distributed
from torch.distributed import Store, TCPStore  # type: ignore[attr-defined]

from everstep.core.types import host_and_port
from everstep.errors import ConfigError
from everstep.settings.config import ManagerSettings
from everstep.torch_private.script_groups import default_store

# This is added to the connect timeout when the ranks wait for each other at the start, because they
# import, build and load at different speeds.
STARTUP_MARGIN_S = 60.0
# The timeout of one request to the Store with the leader's entry. A follower retries after it.
STORE_TIMEOUT_S = 2.0


class LeaderAddress:
    """The leader's entry in the store. The leader calls `publish`, and a follower `locate`."""

    # The address of the group peers' store, and the `auth_key` to connect with. `locate` sets this.
    group_peers_store_access: tuple[str, bytes]

    def __init__(self, settings: ManagerSettings, token: bytes) -> None:
        """`token` is the job's shared secret."""
        self._settings = settings
        self._token = token

    def publish(self, channel: str, secret: str, group_peers_store: str) -> None:
        """Write the entry. Only a process that can read the store learns the secret."""
        self._store.set(self._entry_name, f"{channel} {secret} {group_peers_store}")

    def locate(self) -> tuple[str, int, bytes]:
        """Return the leader's host, port and `auth_key`. Raises OSError until it has published.

        After a restart, the store may still have the previous leader's entry. So the channel calls
        this again before each try to connect.
        """
        try:
            entry = self._store.get(self._entry_name)
            address, secret, group_peers_store = entry.decode().split()
        except RuntimeError as error:  # includes torch's DistStoreError
            raise TimeoutError(f"the leader has published no address: {str(error)[:200]}") from None
        self.group_peers_store_access = group_peers_store, self.auth_key(secret)
        return (*host_and_port(address), self.auth_key(secret))

    def auth_key(self, secret: str) -> bytes:
        """Return the key that authenticates the connections among this group's ranks.

        A follower may read an outdated address, at which another group's leader listens by now. The
        key contains the group's name, so that such a connection always fails.
        """
        return b"\0".join((self._token, self._settings.replica_group_id.encode(), secret.encode()))

    @functools.cached_property
    def _store(self) -> Store:
        """The torch Store that holds the leader's entry. This is not the group peers' store."""
        group = self._settings.group
        if group.store is not None:
            # Allow a long time to connect. The store's server may not be up yet, since its process
            # must import torch and query the DNS first.
            connect_timeout = datetime.timedelta(seconds=STARTUP_MARGIN_S)
            store = TCPStore(*group.store, timeout=connect_timeout, wait_for_workers=False)
            store.set_timeout(datetime.timedelta(seconds=STORE_TIMEOUT_S))
            return store
        if torch.distributed.is_initialized():
            return default_store()
        raise ConfigError(
            f"the {group.size} ranks of this replica group have no store for their rendezvous: "
            "start them with torchrun, or call torch.distributed.init_process_group() before the "
            "Manager starts"
        )

    @property
    def _entry_name(self) -> str:
        """The key under which the leader publishes its address in `_store`."""
        return f"everstep/{self._settings.group.namespace}/{self._settings.replica_group_id}"

"""How the emergency save threads (emergency_saver.py) of one group's ranks talk to each other.

They gather small values through the store that the leader hosts, on a connection of their own. So
they need nothing of the training threads, which may hang. All ranks make the same gatherings in the
same order. In a group of one rank, each call returns at once.
"""

import msgspec

from everstep.monitor import saves
from everstep.replica_groups.collectives.store import StoreClient
from everstep.replica_groups.engine.member.runtime import MemberRuntime

_KEY_PREFIX = "rescue "
# The store is a thread of the leader's process, which may be paused. If that process ends, the
# connection closes, so this limit is only a last resort.
_STORE_TIMEOUT_S = 86400.0


class EmergencySaveChannel:
    """One rank's connection to the emergency save threads of its group's other ranks.

    A wait for those ranks raises an EverstepError once the group has failed or ended.
    """

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        self._client: StoreClient | None = None
        self._gatherings = 0

    def connect(self) -> None:
        if self._runtime.group_peers is not None:
            self._client = self._runtime.group_peers.connect(_KEY_PREFIX)

    def shut_down(self) -> None:
        """End a call that waits. Any thread may call this."""
        if self._client is not None:
            self._client.shut_down()

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    def is_awaited(self) -> bool:
        """Return whether another rank waits in the next gathering."""
        return self._client is not None and bool(self._client.missing(self._key, _STORE_TIMEOUT_S))

    def take_leaders[Value](self, value: Value, kind: type[Value]) -> Value:
        """Wait for all ranks, and return the value that the leader has passed."""
        return self.gather(value, kind)[0]

    def gather[Value](self, value: Value, kind: type[Value]) -> list[Value]:
        """Wait for all ranks, and return their values."""
        if self._client is None:
            return [value]
        runtime = self._runtime
        key = self._key
        self._gatherings += 1
        encoded = msgspec.msgpack.encode(value)
        values = self._client.gather_patiently(
            key, runtime.group_rank, runtime.group_size, encoded, _STORE_TIMEOUT_S, self._meanwhile
        )
        return [msgspec.msgpack.decode(each, type=kind) for each in values]

    def _meanwhile(self) -> None:
        self._runtime.check()
        # The leader's save would fail if an agent killed this follower meanwhile. The leader asks
        # for no time while it waits, since a follower may never answer.
        if self._runtime.group_rank > 0:
            saves.ask_for_time()

    @property
    def _key(self) -> str:
        return f"{_KEY_PREFIX}{self._gatherings}"

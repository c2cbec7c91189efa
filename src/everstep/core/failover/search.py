"""Decides when an agent whose search turned up no Raft cluster may create one.

With failover, a starting agent first asks all known addresses whether its job is already running. A
second cluster would mean a second lighthouse (rule V9 of docs/internals/protocol.md).
"""

from collections.abc import Collection, Sequence


class Search:
    """The result of asking each known address for a cluster."""

    def __init__(self, addresses: Sequence[str], remembered: Collection[str]) -> None:
        """`remembered` is the subset of `addresses` where this node has seen the job's voters."""
        self._remembered = remembered
        # The addresses that have neither answered nor timed out yet.
        self._pending = set(addresses)
        # The addresses without a cluster: the agent there has none, or the connection was refused.
        self._without_cluster: set[str] = set()

    def note_empty(self, address: str) -> None:
        """Note that there is no cluster at this address."""
        self._pending.discard(address)
        self._without_cluster.add(address)

    def note_silent(self, address: str) -> None:
        """Note that this address was tried, but that it is unknown whether a cluster is there."""
        self._pending.discard(address)
        # An earlier answer from this address no longer counts.
        self._without_cluster.discard(address)

    def note_own_address(self, address: str) -> None:
        """Note that this address leads to this agent, which must not count as a further node."""
        self.note_silent(address)

    @property
    def silent_voters(self) -> list[str]:
        """The addresses of remembered voters that may still have a cluster."""
        return [address for address in self._remembered if address not in self._without_cluster]

    @property
    def is_complete(self) -> bool:
        """Whether every address has been tried."""
        return not self._pending

    @property
    def allows_bootstrap(self) -> bool:
        """Whether this node may create a cluster. All addresses must have been tried first.

        A silent voter may be off for good, and then waiting for it is in vain. But it may also
        train on while this node is cut off from it, and then a new cluster would be a second one.
        That is allowed if the nodes known to have no cluster, including this one, outnumber the
        silent voters. With two silent voters, this node needs two more nodes without a cluster.
        """
        nodes_without_cluster = len(self._without_cluster) + 1
        return self.is_complete and len(self.silent_voters) < nodes_without_cluster

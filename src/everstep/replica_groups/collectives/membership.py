"""What a member must know to build the process group of a quorum."""

from dataclasses import dataclass, field

from everstep.core.types import QuorumId


@dataclass(frozen=True, kw_only=True)
class Membership:
    """This member's position in a quorum, and where the members meet."""

    quorum_id: QuorumId
    rank: int
    size: int
    # This is the `host:port` of a store (store.py) that a member hosts. A group of one needs none.
    store: str = ""
    # The timeout for building the group, and for each operation. It can be long, since other parts
    # of Everstep notice a member's death and call `abort`.
    timeout_s: float = 1800.0
    # Part of every store key, so that several process groups of one quorum can share a store.
    prefix: str = ""
    # The job's shared secret, with which the members authenticate each other.
    token: bytes = field(default=b"", repr=False)
    # The build waits this much longer than `timeout_s` for the other members to come.
    extra_wait_s: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.rank < self.size:
            raise ValueError(f"rank {self.rank} is not within a group of {self.size}")
        if not self.timeout_s > 0:
            raise ValueError(f"timeout_s must be positive, not {self.timeout_s}")

    @property
    def build_timeout_s(self) -> float:
        return self.timeout_s + self.extra_wait_s

    @property
    def key_prefix(self) -> str:
        """The prefix of all keys that this group uses in the store. It is unique to the quorum."""
        return f"{self.quorum_id}/{self.prefix}/"

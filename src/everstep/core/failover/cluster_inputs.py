"""The settings and the events that an agent gives to its RaftCluster (raft_cluster.py)."""

import dataclasses

import msgspec

from everstep.core.failover.messages import ClusterMessage, Peer


@dataclasses.dataclass(frozen=True, kw_only=True)
class ClusterConfig:
    """This agent's identity, and the addresses (host:port) where it looks for the others."""

    me: Peer
    # The addresses in `--rdzv-endpoint`. Other nodes usually have the same, but need not.
    endpoints: tuple[str, ...]
    # The addresses of the job's nodes, as the scheduler lists them.
    listed: tuple[str, ...] = ()
    # This node has seen the job's voters at these addresses.
    remembered: tuple[str, ...] = ()
    # How long this agent waits before it may bootstrap a new cluster. It is None if the agent
    # listens at no endpoint. Such an agent never bootstraps a cluster, and needs the operator's
    # ForceLead to take the lead without an election.
    bootstrap_after_s: float | None = None
    # Whether this agent is willing to be a voter.
    volunteers: bool = True
    # The id of a cluster with which this node has already finished the job. Its last agents may
    # still be ending, and this agent does not join it again.
    finished_with: str = ""

    @property
    def is_at_endpoint(self) -> bool:
        return self.bootstrap_after_s is not None


class NoAnswer(msgspec.Struct, frozen=True):
    """No agent of this job could be reached at the address."""

    address: str
    # True if the connection was refused, or something foreign has answered. Then no agent of this
    # job is there. If False, an agent may be there and only be unreachable.
    is_certain: bool


class Resign(msgspec.Struct, frozen=True):
    """This node may be switched off at any time, as after a preemption notice."""


class Listed(msgspec.Struct, frozen=True):
    """The job's file of nodes now has these addresses. They replace the ones listed before."""

    addresses: tuple[str, ...]


class Leave(msgspec.Struct, frozen=True):
    """This agent is about to exit. It should first wait until `RaftCluster.may_exit` is true."""


class ForceLead(msgspec.Struct, frozen=True):
    """The operator says that the other voters are gone for good. Ignored while somebody leads."""


Event = ClusterMessage | NoAnswer | Listed | Resign | Leave | ForceLead

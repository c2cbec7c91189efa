"""The events that the lighthouse's server feeds to the state machine of a rendezvous.

lighthouse/rendezvous.py creates them, and `RendezvousMachine.receive` (rendezvous.py) takes them.
"""

import msgspec

from everstep.core.messages import LinkClosed
from everstep.core.rendezvous.node_messages import FromNode


class NodeMessage(msgspec.Struct, frozen=True):
    """A node has sent this message on this link."""

    link: int
    message: FromNode


class AdmitNode(msgspec.Struct, frozen=True):
    """An excluded machine may join again. Every group's rendezvous gets this event."""

    node: str


class StopAssigning(msgspec.Struct, frozen=True):
    """The operator stops the job, so all nodes are told, and none gets a group assignment."""

    why: str


class NewRun(msgspec.Struct, frozen=True):
    """The job is started again after all its agents have gone, perhaps with another script."""


RendezvousEvent = NodeMessage | LinkClosed | AdmitNode | StopAssigning | NewRun

"""Keeps the import path of release 0.1.0 for the argument and result types of `NodeClient`."""

from everstep.core.rendezvous.node_messages import NodeHealth as NodeHealth
from everstep.core.rendezvous.node_messages import NodeSpec as NodeSpec
from everstep.core.rendezvous.node_messages import RoundInfo as RoundInfo
from everstep.settings.releases import CloseScope as CloseScope

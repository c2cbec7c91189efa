"""Release 0.1.0 had here what the calls of `everstep.link.node.NodeClient` take and return."""

from everstep.compat.releases import CloseScope as CloseScope
from everstep.core.rendezvous.node_messages import NodeHealth as NodeHealth
from everstep.core.rendezvous.node_messages import NodeSpec as NodeSpec
from everstep.core.rendezvous.node_messages import RoundInfo as RoundInfo

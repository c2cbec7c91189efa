"""Tells clients of release 0.9 from earlier ones, which the lighthouse does not serve.

Before 0.10, the handshake did not name a client's release. The client's greeting shows it instead.
"""

import msgspec

from everstep import __version__
from everstep.core.messages import Hello, Refused
from everstep.core.mixed_releases import is_previous, lighthouse_refusal
from everstep.core.rendezvous.node_messages import NodeHello, NodeRefusal, NodeRefused
from everstep.core.types import RefusalCode

BEFORE_0_9 = "0.8 or older"


def refusal_of_greeting(message: object, frame: bytes) -> Refused | NodeRefused | None:
    """Return the refusal if `message` is the greeting of a release before 0.9.

    Those releases retry after BAD_VERSION for ever, so the code is one at which they exit.
    """
    if isinstance(message, Hello):
        if not any(map(is_previous, message.releases)):
            client = " and ".join(message.releases) or BEFORE_0_9
            why = lighthouse_refusal(lighthouse=__version__, client=client)
            return Refused(RefusalCode.BAD_CONFIG, why)
    # An agent's greeting has had this key since 0.9.
    elif isinstance(message, NodeHello) and "kept_size" not in msgspec.msgpack.decode(frame):
        why = lighthouse_refusal(lighthouse=__version__, client=BEFORE_0_9)
        return NodeRefused(NodeRefusal.BAD_CONFIG, why)
    return None

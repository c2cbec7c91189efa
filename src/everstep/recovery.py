"""Moves live state from a donor's memory to a joiner's.

Begin with transport.py for the interface, and then http_transport.py, the default.

- A *transport* moves the bytes from a *snapshot*, the donor's view of its live tensors, into an
  *arrival*, the joiner's buffer.
- The *manifest* describes the state without the tensors' bytes, and is sent first.
- A *region* is the bytes of one tensor, or of several that share memory.
- The regions are laid end to end and cut into *chunks*. A *piece* is what a chunk has of one
  region.
- A chunk's *digest* is its xxh3_64, and its *sample* is the digest of its first bytes.
- Where donors differ, the bytes of the *primary* donor count. A chunk from anywhere else needs a
  *check*: its digest must equal the primary's.
- Ranks that hold copies each fetch one *slice* of the chunks, and get the rest from each other.
- A *relay* is a joiner that is also the donor of other joiners.

seeker.py restores the one kind of state that cannot be copied: the position of a loader.
state_rule.py decides when a loader's `state_dict()` is trusted, also for memory/loaders/.
generators.py saves and restores random number generators, with or without replica groups.
"""

import torch

from everstep.settings.torch_version import check_torch

# Check torch's version first, before a module imports a name that an unsupported torch lacks.
check_torch(torch)

# ruff: noqa: E402
from everstep.replica_groups.recovery.http_transport import HttpTransport as HttpTransport
from everstep.replica_groups.recovery.transport import Fetching as Fetching
from everstep.replica_groups.recovery.transport import Meeting as Meeting
from everstep.replica_groups.recovery.transport import Peer as Peer
from everstep.replica_groups.recovery.transport import Place as Place
from everstep.replica_groups.recovery.transport import RecoveryTransport as RecoveryTransport
from everstep.replica_groups.recovery.transport import Transfer as Transfer
from everstep.settings.releases import TransferAuth as TransferAuth
from everstep.state.arrival import Arrival as Arrival
from everstep.state.arrival import FetchReport as FetchReport
from everstep.state.manifest import Limits as Limits
from everstep.state.snapshot import Snapshot as Snapshot

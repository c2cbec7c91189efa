"""Moves live state from a donor's memory to a joiner's.

A *joiner* is a replica group that enters the running job, and a *donor* is a member that gives it
the state. The donor offers a snapshot of its state, which the joiner fetches. Three things are
sent: a *manifest* (the state's structure), the tensors' raw bytes in *chunks*, and a *digest* (a
checksum) of each chunk.
"""

import torch

from everstep.settings.torch_version import check_torch

# Check torch's version first, before a module imports a name that an unsupported torch lacks.
check_torch(torch)

# ruff: noqa: E402
from everstep.compat.releases import TransferAuth as TransferAuth
from everstep.recovery.arrival import Arrival as Arrival
from everstep.recovery.arrival import FetchReport as FetchReport
from everstep.recovery.http_transport import HttpTransport as HttpTransport
from everstep.recovery.manifest import Limits as Limits
from everstep.recovery.snapshot import Snapshot as Snapshot
from everstep.recovery.transport import Fetching as Fetching
from everstep.recovery.transport import Meeting as Meeting
from everstep.recovery.transport import Peer as Peer
from everstep.recovery.transport import Place as Place
from everstep.recovery.transport import RecoveryTransport as RecoveryTransport
from everstep.recovery.transport import Transfer as Transfer

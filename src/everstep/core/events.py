"""Release 0.1.0 had these names here. Import them from `everstep`."""

from everstep.core.status.events import EventKind as EventKind
from everstep.core.status.events import JobEvent as JobEvent

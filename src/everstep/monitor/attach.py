"""Release 0.1.0 had these names here. Import them from `everstep`."""

from everstep.monitor.beats import heartbeat as heartbeat
from everstep.monitor.beats import section as section

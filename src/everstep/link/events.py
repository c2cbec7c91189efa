"""Release 0.1.0 had this name here. Import it from `everstep`."""

from everstep.link.operate import Subscription as Subscription

"""Keeps release 0.1.0's import path of `Subscription`. New code imports it from `everstep`."""

from everstep.link.api.subscription import Subscription as Subscription

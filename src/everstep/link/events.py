"""Keeps release 0.1.0's import path of `Subscription`. New code imports it from `everstep`."""

from everstep.link.subscription import Subscription as Subscription

"""What the agent's rank monitor (hang.py) reports about a rank: it is suspect, cleared, or hung."""

import msgspec

from everstep.core.hangs.clocks import Clock


class Finding(msgspec.Struct, frozen=True):
    """A finding about one rank. `detail` is for people."""

    rank: int
    detail: str


class Suspected(Finding, frozen=True):
    """The rank has passed a share of the timeout `clock`, by default half."""

    clock: Clock


class Cleared(Finding, frozen=True):
    """The rank was suspect and makes progress again."""


class Hung(Finding, frozen=True):
    """The rank has exceeded the timeout `clock`."""

    clock: Clock
    # The ranks that wait for the hung one, each with the section in which it waits.
    waiting: tuple[tuple[int, str], ...] = ()
    # A rank without a limit of its own is subject to the limit of a rank that waits for it.
    # In that case `uses_limit_of` is the waiting rank, and `clock` belongs to that rank too.
    uses_limit_of: int | None = None

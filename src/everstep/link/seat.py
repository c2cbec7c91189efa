"""A node's connection to the place where nodes get the numbers of their replica groups.

It stays open as long as the agent runs: that keeps the seat (core/rendezvous/seats.py).
"""

import logging

from everstep.core.rendezvous.node_messages import NodeSpec, Seat, SeatWish
from everstep.link.dial import LinkTarget
from everstep.link.node import SAY_AFTER_S, NodeClient

log = logging.getLogger("everstep.launcher")


class SeatClient(NodeClient):
    """`start`, then `wait_for_seat`. `close` tells all nodes that the training is complete."""

    def __init__(
        self, target: LinkTarget, world: str, spec: NodeSpec, preferred: int | None
    ) -> None:
        super().__init__(target, world, spec)
        self._machine.wish = SeatWish(preferred)

    @property
    def seat(self) -> Seat | None:
        """The seat that this node was given last."""
        wish = self._machine.wish
        return None if wish is None else wish.seat

    def wait_for_seat(self) -> Seat:
        """Block until this node has a seat. Raises as `next_round` does."""
        is_said = False
        with self._changed:
            while (seat := self.seat) is None:
                self._raise_if_refused()
                self._raise_if_closed()
                has_news = self._changed.wait(min(SAY_AFTER_S, self._wait_max_s() or SAY_AFTER_S))
                if not has_news and not is_said and self.is_open:
                    is_said = True
                    log.warning(
                        "waiting for other nodes: this job needs %d; start it on each, with the "
                        "same --rdzv-id and address. If all are here, this node is a spare",
                        self._machine.spec.min_nodes,
                    )
        return seat

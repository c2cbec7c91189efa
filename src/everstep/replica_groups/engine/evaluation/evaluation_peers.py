"""Exchanges bytes between the groups that take part in one call of `manager.evaluate()`.

The exchanges use no process group, which any member's death would break. They go through the
members' stores, which can all-gather bytes (collectives/store.py). If a member is gone or late, its
value is simply missing from the result. Each member has a *share* of the batches, except for the
*learners*, which are still catching up and only receive the sums.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterable

from everstep.core.messages import Activity
from everstep.core.types import MemberId, host_and_port
from everstep.errors import StepInterrupted
from everstep.replica_groups.collectives.store import StoreClient, connect_store
from everstep.replica_groups.engine.member.runtime import MemberRuntime

# The interval at which a wait checks whether a member has gone.
POLL_INTERVAL_S = 0.05
# The timeout of a request to a store.
STORE_TIMEOUT_S = 10.0
# A deadline that has always passed.
_PAST_DEADLINE = 0.0
# All keys of evaluations begin with this.
_KEY_PREFIX = "evaluation "


class EvaluationPeers:
    """The members of one evaluation. This rank exchanges values with the same rank of each."""

    def __init__(
        self,
        runtime: MemberRuntime,
        with_share: tuple[MemberId, ...],
        learners: tuple[MemberId, ...],
        name: str,
        settle: Callable[[], None],
    ) -> None:
        """The members of the evaluation are those `with_share`, followed by the `learners`.

        `name` must be unique to this evaluation, and the same on all who take part in it.
        `settle` makes this member enter the new quorum after a failure.
        """
        self._runtime = runtime
        self._settle = settle
        self._name = name
        view = runtime.view()
        me = view.member
        # The quorum at the beginning of the evaluation. It has the addresses of the stores.
        self.quorum = view.quorum
        if me not in (*with_share, *learners):
            # The others do not expect this group, as it has missed the last step. It works alone.
            with_share = (me,)
            learners = ()
        # A member's number is its index in this tuple.
        self.members = (*with_share, *learners)
        self.share_count = len(with_share)
        self.own_number = self.members.index(me)

    @property
    def is_learner(self) -> bool:
        return not self._has_share(self.own_number)

    def _has_share(self, number: int) -> bool:
        return number < self.share_count

    def use_new_keys(self) -> None:
        """Use new keys in the stores from now on, so that earlier exchanges can be repeated."""
        self._name += "'"

    def exchange(
        self, subject: str, value: bytes, peers: Iterable[int], timeout_s: float
    ) -> dict[int, bytes]:
        """Send `value` to `peers`, and return their values that arrive within `timeout_s`.

        Each pair of members has an all-gather of its own, in the store of the one with the lower
        number. So a member's death breaks only the exchanges that it takes part in.

        `subject` tells the exchanges of one evaluation apart. `peers` and the result's keys are
        members' numbers.
        """
        found: dict[int, bytes] = {}
        with contextlib.ExitStack() as stack:
            finish_by_peer: dict[int, Callable[[int, float], list[bytes]]] = {}
            for number in peers:
                are_both_learners = self.is_learner and not self._has_share(number)
                if number == self.own_number or are_both_learners or self.is_lost(number):
                    continue
                first, second = sorted((number, self.own_number))
                # The key includes the rank, since each rank of a group has its own exchange.
                name = f"{subject} {self._runtime.rank_prefix} {first} {second}"
                own_place = 0 if self.own_number == first else 1
                finish_by_peer[number] = self._start_all_gather(
                    stack, host=first, name=name, place=own_place, size=2, value=value
                )
            self._runtime.timekeeper.mark(Activity.WAITING)
            stack.callback(self._runtime.timekeeper.mark, Activity.COMPUTING)
            deadline = time.monotonic() + timeout_s
            for number, finish in finish_by_peer.items():
                # Do not wait for a learner: it had time to arrive while this member evaluated.
                their_deadline = deadline if self._has_share(number) else _PAST_DEADLINE
                if values := finish(number, their_deadline):
                    their_place = 0 if number < self.own_number else 1
                    found[number] = values[their_place]
        return found

    def gather_within_group(self, value: bytes) -> list[bytes]:
        """Return the values of all ranks of this group, or an empty list if that fails."""
        with contextlib.ExitStack() as stack:
            finish = self._start_all_gather(
                stack,
                host=self.own_number,
                name="ranks",
                place=self._runtime.group_rank,
                size=self._runtime.group_size,
                value=value,
            )
            # The wait needs no deadline, since a rank that dies ends its whole group.
            with self._runtime.timekeeper.waiting():
                return finish(self.own_number, math.inf)

    def _start_all_gather(
        self, stack: contextlib.ExitStack, host: int, name: str, place: int, size: int, value: bytes
    ) -> Callable[[int, float], list[bytes]]:
        """Begin an all-gather of `value` among `size` parties, in the store of the member `host`.

        `place` is this party's index among them. Return a function `finish(awaited, deadline)`,
        which waits for the other parties, and returns all values in the order of their places. It
        returns an empty list if the all-gather fails, if the deadline passes, or if the member with
        the number `awaited` is gone.
        """
        key = f"{_KEY_PREFIX}{self._name} {name}"
        try:
            client = self._connect(host)
            stack.callback(client.close)
            client.bring(key, place, size, value, STORE_TIMEOUT_S)
        except StepInterrupted, TimeoutError:
            return lambda *_: []

        def finish(awaited: int, deadline: float) -> list[bytes]:
            with contextlib.suppress(StepInterrupted):
                if self._wait_for_value(awaited, client, deadline):
                    return client.take(key, size, STORE_TIMEOUT_S)
            return []

        return finish

    def _connect(self, host: int) -> StoreClient:
        """Connect to the store of the member `host`. Raises StepInterrupted if that is gone."""
        rank = self.quorum.rank_of(self.members[host]) if self.quorum is not None else None
        if self.quorum is None or rank is None:
            raise StepInterrupted("the member is not in the quorum")
        address = host_and_port(self.quorum.members[rank].store)
        return connect_store(
            address, lambda: self.is_lost(host), token=self._runtime.token, key_prefix=_KEY_PREFIX
        )

    def _wait_for_value(self, number: int, client: StoreClient, deadline: float) -> bool:
        """Wait for the member's value. Return False if the member is gone or late."""
        while not client.has_reply(POLL_INTERVAL_S):
            self._runtime.check()
            if self.is_lost(number) or time.monotonic() >= deadline:
                return False
            self.settle_after_failure()
        return True

    def settle_after_failure(self) -> None:
        """Enter the new quorum if a failure has come in the middle of a step.

        A script may evaluate after a step has begun. Another member may then be blocked in that
        step until all members, including this one, have built the new quorum's process group. If
        this member only waited for the blocked one, that would be a deadlock. So every wait for
        another member calls this method.
        """
        if len(self.members) > 1 and not self._runtime.view().is_settled:
            self._settle()
            self._runtime.timekeeper.mark(Activity.WAITING)

    def is_lost(self, number: int) -> bool:
        """Return whether that member, or this one, has left the quorum."""
        view = self._runtime.view()
        # If this group has left the job on request, `quorum` is outdated: it still lists the
        # others, who have continued in a new quorum.
        is_drained = view.has_left and view.others_stay
        quorum = view.quorum
        return is_drained or quorum is None or not quorum.is_member(self.members[number])

    def is_alive(self, number: int) -> bool:
        """Return whether the member is in the quorum, and its store can be reached.

        A dead member may still be in the quorum: the lighthouse may not have noticed yet, or may
        have died too.
        """
        if self.is_lost(number):
            return False
        try:
            self._connect(number).close()
        except StepInterrupted:
            return False
        return True

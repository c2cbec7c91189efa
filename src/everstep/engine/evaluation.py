"""Splits a validation among the replica groups. The validation survives a group's death.

An evaluation begins no training step. The groups that made the last step have equal weights, and
are at the same place of the script. Each gets a *share* of the batches. There are three stages:

1. The first group sends its modules' buffers to the others (evaluation_buffers.py).
2. Each group sums the script's function `measure` over its share, and exchanges sums with each of
   the others. These exchanges use no process group. They go through the members' *stores*, small
   servers that all-gather bytes (collectives/store.py).
3. If a group has died or times out, each of the others evaluates the missing share itself. So they
   need not agree on who has failed. All get the same bits, since neither the shares nor the order
   in which they are added change.

A group that has only run along in the last step is a *listener*, and has no share. It receives the
sums of the others, so that its script acts on the same number as theirs.

If the ranks of a group hold copies of the model, they divide the group's share among them. Rank r
does all of the above with rank r of the other groups, and then the ranks of each group add up their
results. If the ranks hold parts of the model, all of them evaluate the group's whole share.
"""

import contextlib
import functools
import itertools
import logging
import math
import select
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from everstep.collectives.store import StoreClient, connect_store
from everstep.core.member.partial import Setback
from everstep.core.member.replica_events import StepAside
from everstep.core.messages import Activity
from everstep.core.types import MemberId, host_and_port
from everstep.engine.evaluation_buffers import Digests, EvaluationBuffers, differing_keys
from everstep.engine.presence import Presence
from everstep.engine.siblings import Siblings
from everstep.errors import ConfigError, StepInterrupted

# The interval at which a wait checks whether a member has gone.
POLL_INTERVAL_S = 0.05
# The timeout of a request to a store.
STORE_TIMEOUT_S = 10.0
# The timeout for another member's sums is this factor times the duration of this group's own share,
# but at least SHARE_TIMEOUT_S.
SHARE_TIMEOUT_FACTOR = 5.0
SHARE_TIMEOUT_S = 60.0
# A listener steps aside if the others have not begun the evaluation after this time. The timeout
# doubles with each stepping aside, in case the others always need longer to reach the evaluation.
LISTENER_TIMEOUT_S = 2.0
# Buffers travel in pieces of this size, which a store accepts.
PIECE_BYTES = 192 << 10
# All keys of evaluations begin with this.
_KEY_PREFIX = "evaluation "
_EVALUATES_ALONE = (
    "its script calls manager.evaluate(), and the others have not done so within {:g} s. If the "
    "script's own counter decides when to evaluate, use manager.current_step() instead"
)
# The DataLoader that loads a share's batches copies these settings from the script's loader.
_COPIED_SETTINGS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)

log = logging.getLogger("everstep")


class Share(msgspec.Struct, frozen=True, array_like=True):
    """The result of one share."""

    # A digest of which samples each batch of the loader has, or 0 if the loader does not tell. It
    # must be the same in all groups.
    order: int
    # The shape of the sum, and its numbers. A share without a batch has none.
    shape: tuple[int, ...] = ()
    sums: tuple[float, ...] = ()
    # False if the member did not receive the first group's buffers before it evaluated.
    has_buffers: bool = True


@functools.lru_cache
def _warn_of_missing(member: MemberId) -> None:
    """Warn only once for each member, since a trainer evaluates several times in a row."""
    log.warning(
        "evaluating the share of group %s, which is gone or did not answer", member.replica_id
    )


class Evaluation:
    """This rank's part in one evaluation."""

    def __init__(
        self,
        presence: Presence,
        members: tuple[MemberId, ...],
        name: str,
        settle: Callable[[], None],
        siblings_with_copies: Siblings | None = None,
        listeners: tuple[MemberId, ...] = (),
        times_stepped_aside: int = 0,
    ) -> None:
        """`members` have made the last step. `name` is the same on all of them, and is unique.

        `settle` makes this member enter the new quorum after a failure. `siblings_with_copies`
        connects the ranks of this group, if each holds the whole model. `listeners` only receive
        the result. `times_stepped_aside` counts the earlier evaluations that this process gave up
        as a listener, because the others did not begin in time.
        """
        self.times_stepped_aside = times_stepped_aside
        self._siblings_with_copies = siblings_with_copies
        self._presence = presence
        self._settle = settle
        self._name = name
        with presence.changed:
            self._me = presence.replica.member
            self._quorum = presence.replica.quorum
        if self._me not in (*members, *listeners):
            # The others do not expect this group, as it has missed the last step. It works alone.
            members = (self._me,)
            listeners = ()
        # The members with a share come first, and then the listeners. Below, a member's *number* is
        # its index in this tuple.
        self._members = (*members, *listeners)
        self._share_count = len(members)
        self._own_number = self._members.index(self._me)
        # The numbers of the members whose shares did not arrive.
        self._missing: list[int] = []

    @property
    def _is_listener(self) -> bool:
        return self._own_number >= self._share_count

    def run(
        self, loader: Iterable[Any], measure: Callable[[Any], Any], buffers: EvaluationBuffers
    ) -> torch.Tensor:
        """Return the sum over all batches. With n members, a share is every n-th batch."""
        if iter(loader) is loader:
            raise ConfigError(
                "evaluate() may have to read batches again: give it a DataLoader or a list, since "
                "no iterator can be read twice"
            )
        # A plain DataLoader exposes its indices, so only a share's batches need to be loaded.
        indices = indices_of(loader)
        if indices is not None and isinstance(getattr(loader, "sampler", None), RandomSampler):
            raise ConfigError(
                "each group would evaluate different samples: make the loader with shuffle=False"
            )
        order = 0 if indices is None else xxhash.xxh3_64_intdigest(repr(indices).encode())

        def evaluate(number: int) -> Share:
            # With 3 shares, share 1 has the batches 1, 4, 7, 10 and so on. If the group has 2 ranks
            # with copies, they alternate: rank 0 takes 1, 7, ... and rank 1 takes 4, 10, ...
            first = number
            stride = self._share_count
            if self._siblings_with_copies is not None:
                first += stride * self._siblings_with_copies.rank
                stride *= self._siblings_with_copies.size
            batches: Iterable[Any] = (
                itertools.islice(loader, first, None, stride)
                if indices is None
                else loader_like(loader, indices[first::stride])
            )
            return Share(order, *self._sum(batches, measure))

        shares = self._evaluate_and_exchange(evaluate, empty=Share(order), buffers=buffers)
        for number, member in enumerate(self._members[: self._share_count]):
            if number not in shares:
                _warn_of_missing(member)
                self._missing.append(number)
                shares[number] = evaluate(number)
            elif shares[number].order != order:
                raise ConfigError(
                    f"group {member.replica_id} evaluates different batches: give all groups the "
                    "same loader"
                )
        all_shares = [shares[number] for number in range(self._share_count)]
        if self._siblings_with_copies is not None:
            all_shares = self._gather_from_ranks(self._siblings_with_copies, all_shares)
        totals = [
            torch.tensor(share.sums, dtype=torch.float64, device="cpu").view(share.shape)
            for share in all_shares
            if share.sums
        ]
        if not totals:
            raise ConfigError("there is nothing to evaluate: the loader has no batch")
        return torch.stack(totals).sum(0)

    def is_first_survivor(self) -> bool | None:
        """Return whether all members before this one were lost during `run`.

        If so, this group becomes the main one (main_rank.py). A member is *lost* if its share is
        missing and it is no longer alive. One that has sent its share and then left does not count
        as lost, since it may simply have finished its script.

        Return None for a listener, and for a member that has shared the work with nobody. Return
        False if this member has left the quorum itself.
        """
        if self._share_count == 1 or self._is_listener:
            return None
        if self._is_gone(self._own_number):
            return False
        earlier = range(self._own_number)
        return all(number in self._missing and not self._is_alive(number) for number in earlier)

    def _evaluate_and_exchange(
        self, evaluate: Callable[[int], Share], empty: Share, buffers: EvaluationBuffers
    ) -> dict[int, Share]:
        """Evaluate this member's share. Return it, and the others' shares that arrive in time.

        The keys are the members' numbers. A listener sends `empty` in place of a share.
        """
        if len(self._members) == 1:
            return {self._own_number: evaluate(self._own_number)}
        if not self._is_listener:
            # Tell the listeners that the evaluation has begun, without waiting for them.
            listeners = range(self._share_count, len(self._members))
            self._exchange_bytes("begun", b"", listeners, timeout_s=0.0)
        elif not self._await_beginning():
            # This listener gets no shares, so `run` evaluates all of them itself.
            return self._shares_on_all_ranks({})
        holds_whole_model = self._siblings_with_copies is not None or self._presence.group_size == 1
        shares: dict[int, Share] = {}
        # `source` is the member that sends its buffers. The loop repeats only if that one fails.
        for source in range(self._share_count):
            began_at = time.monotonic()
            has_buffers = self._share_buffers(source, buffers)
            buffers_s = time.monotonic() - began_at
            own = empty if self._is_listener else evaluate(self._own_number)
            own = msgspec.structs.replace(own, has_buffers=has_buffers)
            own_share_s = time.monotonic() - began_at - buffers_s
            timeout_s = self._timeout_for_shares(buffers_s, own_share_s)
            shares = {self._own_number: own} | self._exchange_shares(own, timeout_s)
            have_buffers = [
                share.has_buffers for number, share in shares.items() if number < self._share_count
            ]
            # Were all shares evaluated with the same buffers? That always holds for a single share.
            used_same_buffers = len(have_buffers) < 2 or all(have_buffers)
            if used_same_buffers:
                break
            source_has_answered = source in shares
            if source_has_answered:
                # A source that still answers is not replaced. All shares count as they are, even
                # the share of a member that did not get the buffers.
                break
            if not holds_whole_model:
                # All ranks of the group would have to evaluate again together, and they have no way
                # to agree on that.
                break
            # The source has died before all had its buffers. The next member takes its place.
            # The changed name gives the retry its own keys in the stores.
            self._name += "'"
        return self._shares_on_all_ranks(shares)

    def _timeout_for_shares(self, buffers_s: float, own_share_s: float) -> float:
        """Return how long to wait for the others' shares, given this member's own durations."""
        if self._is_listener:
            # A listener has no share to time, so it uses the timeout of a collective. The wait for
            # a member ends earlier if its sums arrive, or if it leaves the quorum.
            return self._presence.replica.config.collective_timeout_s
        # The time spent on the buffers counts toward SHARE_TIMEOUT_S.
        return max(SHARE_TIMEOUT_S - buffers_s, SHARE_TIMEOUT_FACTOR * own_share_s)

    def _shares_on_all_ranks(self, shares: dict[int, Share]) -> dict[int, Share]:
        """Leave out the shares that another rank lacks, if the ranks hold parts of the model.

        `run` then evaluates the same missing shares on all ranks of this group.
        """
        missing = [number for number in range(self._share_count) if number not in shares]
        if self._siblings_with_copies is None:
            missing = self._missing_on_any_rank(missing)
        return {number: share for number, share in shares.items() if number not in missing}

    def _sum(
        self, batches: Iterable[Any], measure: Callable[[Any], Any]
    ) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Return the shape and the numbers of the sum. Without a batch both are empty."""
        total: torch.Tensor | None = None
        with torch.no_grad():
            for batch in batches:
                self._presence.timekeeper.note_evaluation()
                found = measure(batch)
                if not isinstance(found, torch.Tensor):
                    found = torch.as_tensor(found, dtype=torch.float64, device="cpu")
                found = found.double()
                total = found if total is None else total + found
        if total is None:
            return (), ()
        return tuple(total.shape), tuple(total.flatten().tolist())

    # ---- with the others

    def _await_beginning(self) -> bool:
        """Wait as a listener until the others begin. If they do not, step aside and return False.

        Suppose that the script counts its own steps, and evaluates at every hundredth. A restarted
        group counts from 0 again, so it calls for an evaluation that the others do not make. It
        would wait for their sums, while they wait for it in their next step. To detect that, the
        others tell each listener when they begin an evaluation.

        Only the leader steps aside, which ends the wait of its group's other ranks too. A listener
        that became whole at the end of the last step cannot step aside, and waits SHARE_TIMEOUT_S.
        """
        presence = self._presence
        with presence.changed:
            may_step_aside = presence.replica.is_partial and presence.group_rank == 0
        timeout_s = SHARE_TIMEOUT_S
        if may_step_aside:
            timeout_s = min(timeout_s, LISTENER_TIMEOUT_S * 2**self.times_stepped_aside)
        deadline = time.monotonic() + timeout_s
        have_begun = self._exchange_bytes("begun", b"", range(self._share_count), timeout_s)
        # An all-gather fails if one side disconnects before the other comes, and it stays failed.
        # The others send "begun" and disconnect without waiting. So if they began before this
        # listener came, `_exchange_bytes` returns at once, without a value.
        may_have_begun_earlier = time.monotonic() < deadline
        if have_begun or may_have_begun_earlier:
            return True
        if may_step_aside and self._quorum is not None:
            self.times_stepped_aside += 1
            why = _EVALUATES_ALONE.format(timeout_s)
            presence.feed(StepAside(self._quorum.id, Setback.LATE, why))
        return False

    def _share_buffers(self, source: int, buffers: EvaluationBuffers) -> bool:
        """Send the buffers if this member is `source`, and else receive them from `source`.

        Return False if this member needs the buffers, and they have not arrived.
        """
        if not len(buffers) or self._is_listener:
            return True
        if self._own_number == source:
            self._send_buffers(buffers)
            return True
        return self._receive_buffers(source, buffers)

    def _send_buffers(self, buffers: EvaluationBuffers) -> None:
        """Send each other member with a share the buffers in which it differs from this member."""
        for peer, keys in self._compare_buffers(buffers, range(self._share_count)).items():
            self._exchange_pieces(peer, buffers.size_of(keys), buffers.content(keys))

    def _receive_buffers(self, source: int, buffers: EvaluationBuffers) -> bool:
        """Overwrite the buffers that differ from those of `source`. Return False if that fails."""
        keys = self._compare_buffers(buffers, [source]).get(source)
        if keys is None:
            return False
        size = buffers.size_of(keys)
        received = self._exchange_pieces(source, size, content=b"")
        if len(received) != size:
            return False
        buffers.overwrite(keys, received)
        return True

    def _compare_buffers(
        self, buffers: EvaluationBuffers, peers: Iterable[int]
    ) -> dict[int, list[int]]:
        """Return the keys of the differing buffers, for each peer that answers in time.

        Both sides get both sets of digests, so the peer computes the same keys.
        """
        own = buffers.digests()
        answers = self._exchange_bytes(
            "digests", msgspec.msgpack.encode(own), peers, SHARE_TIMEOUT_S
        )
        return {
            peer: differing_keys(own, msgspec.msgpack.decode(answer, type=Digests))
            for peer, answer in answers.items()
        }

    def _exchange_pieces(self, peer: int, size: int, content: bytes) -> bytes:
        """Transfer `size` bytes of buffers piece by piece, and return what has come from `peer`.

        Both sides call this, the receiver with an empty `content`. It stops if a piece fails.
        """
        pieces = []
        for start in range(0, size, PIECE_BYTES):
            piece = content[start : start + PIECE_BYTES]
            received = self._exchange_bytes(f"buffers {start}", piece, [peer], SHARE_TIMEOUT_S)
            if not received:
                break
            pieces.append(received[peer])
        return b"".join(pieces)

    def _exchange_shares(self, own: Share, timeout_s: float) -> dict[int, Share]:
        """Return the shares of all other members that are alive and come in time."""
        everybody = range(len(self._members))
        answers = self._exchange_bytes("shares", msgspec.msgpack.encode(own), everybody, timeout_s)
        return {
            peer: msgspec.msgpack.decode(answer, type=Share) for peer, answer in answers.items()
        }

    def _exchange_bytes(
        self, subject: str, value: bytes, peers: Iterable[int], timeout_s: float
    ) -> dict[int, bytes]:
        """Send `value` to `peers`, and return their values that arrive within `timeout_s`.

        Each pair of members has an all-gather of its own, in the store of the one with the lower
        number. So a member's death breaks only the exchanges that it takes part in.
        """
        found: dict[int, bytes] = {}
        with contextlib.ExitStack() as stack:
            all_gathers = {}
            for number in peers:
                # At least one of the two must have a share: two listeners exchange nothing.
                has_share = min(number, self._own_number) < self._share_count
                if number != self._own_number and has_share and not self._is_gone(number):
                    first, second = sorted((number, self._own_number))
                    # The key includes the rank, since each rank of a group has its own exchange.
                    name = f"{subject} {self._presence.rank_prefix} {first} {second}"
                    own_place = 0 if self._own_number == first else 1
                    all_gathers[number] = self._start_all_gather(
                        stack, first, name, own_place, size=2, value=value
                    )
            self._presence.timekeeper.mark(Activity.WAITING)
            stack.callback(self._presence.timekeeper.mark, Activity.COMPUTING)
            deadline = time.monotonic() + timeout_s
            for number, finish in all_gathers.items():
                # Do not wait for a listener: it had time to arrive while this member evaluated.
                if values := finish(number, deadline if number < self._share_count else 0.0):
                    their_place = 0 if number < self._own_number else 1
                    found[number] = values[their_place]
        return found

    def _gather_from_ranks(self, siblings: Siblings, own: list[Share]) -> list[Share]:
        """Return the results of all this group's ranks. Raises ConfigError if batches differ."""
        found = [
            share
            for value in siblings.gather(msgspec.msgpack.encode(own), self._settle_after_failure)
            for share in msgspec.msgpack.decode(value, type=list[Share])
        ]
        if any(share.order != own[0].order for share in found):
            raise ConfigError(
                "the ranks of this group evaluate different batches: give all ranks the same "
                "loader, without torch's DistributedSampler"
            )
        return found

    def _settle_after_failure(self) -> None:
        """Enter the new quorum if a failure has come in the middle of a step.

        A script may evaluate after a step has begun. Another member may then be blocked in that
        step until all members, including this one, have built the new quorum's process group. If
        this member only waited for the blocked one, that would be a deadlock. So every wait for
        another member calls this method.
        """
        if len(self._members) > 1 and not self._presence.replica.is_settled:
            self._settle()
            self._presence.timekeeper.mark(Activity.WAITING)

    def _missing_on_any_rank(self, missing: list[int]) -> list[int]:
        """Return the shares that any rank of this group lacks.

        Each rank holds a part of the model, so all must evaluate the same batches: their forward
        passes may need each other.
        """
        place = self._presence.group_rank
        size = self._presence.group_size
        if size == 1:
            return missing
        with contextlib.ExitStack() as stack:
            finish = self._start_all_gather(
                stack,
                host=self._own_number,
                name="ranks",
                place=place,
                size=size,
                value=msgspec.msgpack.encode(missing),
            )
            # Wait for our own group, with no deadline: a rank that dies ends its whole group.
            values = finish(self._own_number, math.inf)
        lacking: set[int] = set()
        for value in values:
            lacking.update(msgspec.msgpack.decode(value, type=list[int]))
        # If the all-gather has failed, `lacking` is empty, and only this rank's own list is known.
        return sorted(lacking or missing)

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
        except (StepInterrupted, TimeoutError):
            return lambda *_: []

        def finish(awaited: int, deadline: float) -> list[bytes]:
            with contextlib.suppress(StepInterrupted):
                if self._wait_for_value(awaited, client, deadline):
                    return client.take(key, size, STORE_TIMEOUT_S)
            return []

        return finish

    def _connect(self, host: int) -> StoreClient:
        """Connect to the store of the member `host`. Raises StepInterrupted if that is gone."""
        rank = self._quorum.rank_of(self._members[host]) if self._quorum is not None else None
        if self._quorum is None or rank is None:
            raise StepInterrupted("the member is not in the quorum")
        address = host_and_port(self._quorum.members[rank].store)
        return connect_store(
            address, lambda: self._is_gone(host), token=self._presence.token, keys=_KEY_PREFIX
        )

    def _wait_for_value(self, number: int, client: StoreClient, deadline: float) -> bool:
        """Wait for the member's value. Return False if the member is gone or late."""
        poll = select.poll()
        poll.register(client.fileno(), select.POLLIN)
        while not poll.poll(POLL_INTERVAL_S * 1000):
            self._presence.check()
            if self._is_gone(number) or time.monotonic() >= deadline:
                return False
            self._settle_after_failure()
        return True

    def _is_gone(self, number: int) -> bool:
        """Return whether that member, or this one, has left the quorum."""
        with self._presence.changed:
            replica = self._presence.replica
            # If this group has left the job on request, `quorum` is outdated: it still lists the
            # others, who have gone on in a new quorum.
            is_drained = replica.has_left and replica.others_stay
            quorum = replica.quorum
            return is_drained or quorum is None or not quorum.is_member(self._members[number])

    def _is_alive(self, number: int) -> bool:
        """Return whether a member whose share is missing is only late.

        A dead member may still be in the quorum: the lighthouse may not have noticed yet, or may
        have died too. So this also tries to connect to the member's store.
        """
        if self._is_gone(number):
            return False
        try:
            self._connect(number).close()
        except StepInterrupted:
            return False
        return True


def loader_like(loader: Any, batches: Iterable[list[int]]) -> DataLoader[Any]:
    """Return a DataLoader like this one, for these batches of indices into its dataset."""
    settings = {name: getattr(loader, name) for name in _COPIED_SETTINGS}
    return DataLoader(loader.dataset, batch_sampler=batches, **settings)


def indices_of(loader: Any) -> list[list[int]] | None:
    """Return the indices of each of the loader's batches, or None if it does not expose them."""
    if (
        type(loader) is not DataLoader
        or loader.batch_sampler is None
        or isinstance(loader.dataset, IterableDataset)
    ):
        return None
    return [*loader.batch_sampler]

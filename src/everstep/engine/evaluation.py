"""Validation shared out over the replica groups, without a step, and without any of them having to live.

The groups that made the last step have equal weights, and are at the same place of the script. Each sums the measure
over its share of the batches, and exchanges sums with each of the others: two meet in the store of the first of them.
Where one has died, or does not come, each of the others evaluates that share, too. So nobody decides anything, nobody
waits for good, and all get the same bits: the shares, and the order in which they are added, stay what they were.

Ranks that hold copies of the model each take a part of the batches. Rank r does all of the above for
part r, with rank r of the other groups. At the end the ranks of each group add up their parts.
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
from everstep.core.messages import Activity
from everstep.core.types import MemberId, host_and_port
from everstep.engine.presence import Presence
from everstep.engine.siblings import Siblings
from everstep.errors import ConfigError, StepInterrupted

LOOK_S = 0.05  # how soon a wait notices what else has happened
BRING_S = 10.0
# with one that does not come, at least; else so many times as long as the own share took:
SHARE_TIMEOUT_S = 60.0
SHARE_TIMEOUT_FACTOR = 5.0
_KEYS = "evaluation "
_KEPT = (  # settings of a DataLoader that hold for any batches
    *(
        "num_workers",
        "collate_fn",
        "pin_memory",
        "timeout",
        "worker_init_fn",
        "multiprocessing_context",
    ),
    *("generator", "prefetch_factor", "persistent_workers"),
)

log = logging.getLogger("everstep")


class Share(msgspec.Struct, frozen=True, array_like=True):
    """The result of one share: the sum, flat, and its shape. `order` is a digest of which samples each batch has."""

    order: int
    shape: tuple[int, ...] = ()
    sums: tuple[float, ...] = ()


@functools.lru_cache
def _warn_of_missing(member: MemberId) -> None:
    """Once: a trainer evaluates several times between two steps."""
    log.warning(
        "evaluating the share of group %s, which is gone or did not come", member.replica_id
    )


class Evaluation:
    """One evaluation. `members` made the last step. `name` is the same on all of them, and of no other evaluation."""

    def __init__(
        self,
        presence: Presence,
        members: tuple[MemberId, ...],
        name: str,
        settle: Callable[[], None],
        copies: Siblings | None = None,
    ) -> None:
        """`copies` are the ranks of this group, if each holds the whole model."""
        self._copies = copies
        self._presence = presence
        self._settle = settle
        self._name = name
        with presence.changed:
            self._me = presence.replica.member
            self._quorum = presence.replica.quorum
        self._members = members if self._me in members else (self._me,)
        self._rank = self._members.index(self._me)

    def run(self, loader: Iterable[Any], measure: Callable[[Any], Any]) -> torch.Tensor:
        """Each share is every n-th batch."""
        if iter(loader) is loader:
            raise ConfigError(
                "evaluate() may have to read batches again: give it a DataLoader or a list, no iterator"
            )
        # known where the loader is torch's: then only a share's batches are read
        indices = indices_of(loader)
        if indices is not None and isinstance(getattr(loader, "sampler", None), RandomSampler):
            raise ConfigError(
                "each group would evaluate other samples: make the loader with shuffle=False"
            )
        order = 0 if indices is None else xxhash.xxh3_64_intdigest(repr(indices).encode())

        def evaluate(number: int) -> Share:
            first, stride = number, len(self._members)
            if self._copies is not None:
                first, stride = first + stride * self._copies.rank, stride * self._copies.size
            batches: Iterable[Any] = (
                itertools.islice(loader, first, None, stride)
                if indices is None
                else like(loader, indices[first::stride])
            )
            return Share(order, *self._sum(batches, measure))

        started_at = time.monotonic()
        shares = {self._rank: evaluate(self._rank)}
        if len(self._members) > 1:
            timeout_s = max(SHARE_TIMEOUT_S, SHARE_TIMEOUT_FACTOR * (time.monotonic() - started_at))
            shares |= self._exchange(shares[self._rank], timeout_s)
            missing = [number for number in range(len(self._members)) if number not in shares]
            if self._copies is None:
                missing = self._missing_on_a_rank(missing)
            shares = {number: share for number, share in shares.items() if number not in missing}
        for number, member in enumerate(self._members):
            if number not in shares:
                _warn_of_missing(member)
                shares[number] = evaluate(number)
            elif shares[number].order != order:
                raise ConfigError(
                    f"group {member.replica_id} evaluates other batches: give all the same loader"
                )
        every = [share for _, share in sorted(shares.items())]
        if self._copies is not None:
            every = self._of_all_ranks(self._copies, every)
        totals = [
            torch.tensor(share.sums, dtype=torch.float64, device="cpu").view(share.shape)
            for share in every
            if share.sums
        ]
        if not totals:
            raise ConfigError("there is nothing to evaluate: the loader has no batch")
        return torch.stack(totals).sum(0)

    def _sum(
        self, batches: Iterable[Any], measure: Callable[[Any], Any]
    ) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Its shape, and its numbers; none without a batch."""
        total: torch.Tensor | None = None
        with torch.no_grad():
            for batch in batches:
                self._presence.timekeeper.note_evaluation()
                found = torch.as_tensor(measure(batch)).double()
                total = found if total is None else total + found
        return ((), ()) if total is None else (tuple(total.shape), tuple(total.flatten().tolist()))

    # ---- with the others

    def _exchange(self, own: Share, timeout_s: float) -> dict[int, Share]:
        """The shares of all members that are alive and come in time. Two meet in the store of the first of them."""
        value, found = msgspec.msgpack.encode(own), dict[int, Share]()
        with contextlib.ExitStack() as stack:
            meetings = {}
            for number in range(len(self._members)):
                if number != self._rank and not self._is_gone(number):
                    first, second = sorted((number, self._rank))
                    # each rank of a group has its own
                    name = f"{self._presence.rank_prefix} {first} {second}"
                    meetings[number] = self._meet(
                        stack, first, name, int(number < self._rank), 2, value
                    )
            self._presence.timekeeper.mark(Activity.WAITING)
            stack.callback(self._presence.timekeeper.mark, Activity.COMPUTING)
            deadline = time.monotonic() + timeout_s
            for number, take in meetings.items():
                if values := take(number, deadline):
                    found[number] = msgspec.msgpack.decode(
                        values[int(number > self._rank)], type=Share
                    )
        return found

    def _of_all_ranks(self, copies: Siblings, own: list[Share]) -> list[Share]:
        """Return the shares of every rank's part. Raises ConfigError if their batches differ."""
        found = [
            share
            for value in copies.gather(msgspec.msgpack.encode(own), self._settle_after_failure)
            for share in msgspec.msgpack.decode(value, type=list[Share])
        ]
        if any(share.order != own[0].order for share in found):
            raise ConfigError(
                "the ranks of this group evaluate different batches: give all the same loader, "
                "without torch's DistributedSampler"
            )
        return found

    def _settle_after_failure(self) -> None:
        """The one that is waited for may have to settle with this one before it can come."""
        if len(self._members) > 1 and not self._presence.replica.is_settled:
            self._settle()
            self._presence.timekeeper.mark(Activity.WAITING)

    def _missing_on_a_rank(self, missing: list[int]) -> list[int]:
        """The shares that any rank lacks. All ranks evaluate the same: forward passes may need each other."""
        place, size = self._presence.group_rank, self._presence.group_size
        if size == 1:
            return missing
        with contextlib.ExitStack() as stack:
            take = self._meet(
                stack, self._rank, "ranks", place, size, msgspec.msgpack.encode(missing)
            )
            every = take(self._rank, math.inf)  # a rank that dies ends its group
        return sorted(
            {number for value in every for number in msgspec.msgpack.decode(value, type=list[int])}
            or missing
        )

    def _meet(
        self, stack: contextlib.ExitStack, host: int, name: str, place: int, size: int, value: bytes
    ) -> Callable[[int, float], list[bytes]]:
        """Bring `value` to a meeting in the store of the member `host`. What it returns waits for the others."""
        rank = self._quorum.rank_of(self._members[host]) if self._quorum is not None else None
        if self._quorum is None or rank is None:
            return lambda *_: []
        key, address = (
            f"{_KEYS}{self._name} {name}",
            host_and_port(self._quorum.members[rank].store),
        )
        try:
            client = connect_store(
                address, lambda: self._is_gone(host), token=self._presence.token, keys=_KEYS
            )
            stack.callback(client.close)
            client.bring(key, place, size, value, BRING_S)
        except (StepInterrupted, TimeoutError):
            return lambda *_: []

        def take(awaited: int, deadline: float) -> list[bytes]:
            with contextlib.suppress(StepInterrupted):
                if self._comes(awaited, client, deadline):
                    return client.take(key, size, BRING_S)
            return []

        return take

    def _comes(self, number: int, client: StoreClient, deadline: float) -> bool:
        """Wait for the member's value. False if the member is gone or late."""
        poll = select.poll()
        poll.register(client.fileno(), select.POLLIN)
        while not poll.poll(LOOK_S * 1000):
            self._presence.check()
            if self._is_gone(number) or time.monotonic() >= deadline:
                return False
            self._settle_after_failure()
        return True

    def _is_gone(self, number: int) -> bool:
        with self._presence.changed:
            quorum = self._presence.replica.quorum
            return quorum is None or not quorum.is_member(self._members[number])


def like(loader: Any, batches: Iterable[list[int]]) -> DataLoader[Any]:
    """A DataLoader for other batches of the same dataset. `batches`: indices of samples."""
    same = {name: getattr(loader, name) for name in _KEPT}
    return DataLoader(loader.dataset, batch_sampler=batches, **same)


def indices_of(loader: Any) -> list[list[int]] | None:
    """Of the samples in each of its batches; None where only the loader itself knows."""
    if (
        type(loader) is not DataLoader
        or loader.batch_sampler is None
        or isinstance(loader.dataset, IterableDataset)
    ):
        return None
    return [*loader.batch_sampler]

"""Splits a validation among the replica groups. The validation survives a group's death.

An evaluation begins no training step. The groups that made the latest step have equal weights, and
are at the same place of the script. Each gets a share of the batches. There are three stages:

1. One group, the *source*, sends its modules' buffers to the others (evaluation_handover.py).
2. Each group sums the script's function `measure` over its share, and exchanges sums with each of
   the others.
3. If a group has died or times out, each of the others evaluates the missing share itself. So they
   need not agree on who has failed. All get the same bits, since neither the shares nor the order
   in which they are added change.

A *learner*, a group that is still catching up, receives the sums of the others, so that its script
acts on the same result as theirs. evaluation_peers.py makes the exchanges.

If the ranks of a group hold copies of the model, they divide the group's share among them. Rank r
does all of the above with rank r of the other groups, and then the ranks of each group add up their
results. If the ranks hold parts of the model, all of them evaluate the group's whole share.

evaluator.py makes one `Evaluation` for each call of `manager.evaluate`.
"""

import functools
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import torch
import xxhash
from torch.utils.data import RandomSampler

from everstep.core.member.learners import DropOutReason
from everstep.core.member.replica_events import DropOut
from everstep.core.types import MemberId
from everstep.errors import ConfigError
from everstep.replica_groups.engine.evaluation.evaluation_buffers import EvaluationBuffers
from everstep.replica_groups.engine.evaluation.evaluation_handover import BufferHandover
from everstep.replica_groups.engine.evaluation.evaluation_peers import EvaluationPeers
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.state.loader_batches import indices_of, loader_like

# A group waits for the others' sums up to this many times as long as its own share took.
SHARE_TIMEOUT_FACTOR = 5.0
# However quick its own share was, a group is ready to wait this long for buffers and sums together.
SHARE_TIMEOUT_S = 60.0
# If the others have not begun the evaluation after this time, a learner drops out. The timeout
# doubles each time that happens, in case the others always need longer to reach the evaluation.
LEARNER_TIMEOUT_S = 2.0
# In `first_of`, this many members send their values. One is enough unless it has died.
SENDERS_MAX = 4
_EVALUATES_ALONE = (
    "its script calls manager.evaluate(), and the others have not done so within {:g} s. If the "
    "script's own counter decides when to evaluate, use manager.current_step() instead"
)

log = logging.getLogger("everstep")


class Share(msgspec.Struct, frozen=True, array_like=True):
    """The result of one share."""

    # A digest of which samples each batch of the loader has, or 0 if the loader does not tell. It
    # must be the same in all groups.
    order: int
    # The sum is a tensor. These are its shape and its elements, both empty if there was no batch.
    shape: tuple[int, ...] = ()
    sums: tuple[float, ...] = ()
    # False if the member did not receive the source's buffers before it evaluated.
    has_buffers: bool = True


@functools.lru_cache
def _warn_of_missing(member: MemberId) -> None:
    """Warn only once for each member, since a trainer evaluates several times in a row."""
    log.warning(
        "evaluating the share of group %s, which is down or did not answer", member.replica_id
    )


class Evaluation:
    """This rank's part in one evaluation."""

    def __init__(
        self,
        runtime: MemberRuntime,
        with_share: tuple[MemberId, ...],
        name: str,
        settle: Callable[[], None],
        group_peers_with_copies: GroupPeers | None = None,
        learners: tuple[MemberId, ...] = (),
        times_dropped_out: int = 0,
    ) -> None:
        """The evaluation's members are the groups `with_share`, followed by the `learners`.

        - `name` is unique to this evaluation, and the same on all members.
        - `settle` makes this member enter the new quorum after a failure.
        - `group_peers_with_copies` connects the ranks of this group, if each holds the whole model.
        - `times_dropped_out` counts the earlier evaluations that this process abandoned as a
          learner, because the others did not begin in time.
        """
        self.times_dropped_out = times_dropped_out
        self._group_peers_with_copies = group_peers_with_copies
        self._runtime = runtime
        self._peers = EvaluationPeers(runtime, with_share, learners, name, settle)
        # The numbers of the members whose shares did not arrive.
        self._missing: list[int] = []

    def run(
        self, loader: Iterable[Any], measure: Callable[[Any], Any], buffers: EvaluationBuffers
    ) -> torch.Tensor:
        """Return the sum over all batches. With n shares, each has every n-th batch."""
        if iter(loader) is loader:
            raise ConfigError(
                "evaluate() may have to read batches again: pass a DataLoader or a list, since an "
                "iterator cannot be read twice"
            )
        # A plain DataLoader exposes its indices, so only a share's batches need to be loaded.
        indices = indices_of(loader)
        if indices is not None and isinstance(getattr(loader, "sampler", None), RandomSampler):
            raise ConfigError(
                "each group would evaluate different samples: create the loader with shuffle=False"
            )
        order = 0 if indices is None else xxhash.xxh3_64_intdigest(repr(indices).encode())

        def evaluate(number: int) -> Share:
            # With 3 shares, share 1 has the batches 1, 4, 7, 10 and so on. If the group has 2 ranks
            # with copies, they alternate: rank 0 takes 1, 7, ... and rank 1 takes 4, 10, ...
            first = number
            stride = self._peers.share_count
            if self._group_peers_with_copies is not None:
                first += stride * self._group_peers_with_copies.rank
                stride *= self._group_peers_with_copies.size
            batches: Iterable[Any] = (
                itertools.islice(loader, first, None, stride)
                if indices is None
                else loader_like(loader, indices[first::stride])
            )
            return Share(order, *self._sum(batches, measure))

        shares = self._evaluate_and_exchange(evaluate, empty=Share(order), buffers=buffers)
        for number, member in enumerate(self._peers.members[: self._peers.share_count]):
            if number not in shares:
                _warn_of_missing(member)
                self._missing.append(number)
                shares[number] = evaluate(number)
            elif shares[number].order != order:
                raise ConfigError(
                    f"group {member.replica_id} evaluates different batches: give all groups the "
                    "same loader"
                )
        all_shares = [shares[number] for number in range(self._peers.share_count)]
        if self._group_peers_with_copies is not None:
            all_shares = self._gather_from_ranks(self._group_peers_with_copies, all_shares)
        totals = [
            torch.tensor(share.sums, dtype=torch.float64, device="cpu").view(share.shape)
            for share in all_shares
            if share.sums
        ]
        if not totals:
            raise ConfigError("there is nothing to evaluate: the loader has no batch")
        return torch.stack(totals).sum(0)

    def first_of(self, own: Sequence[float], buffers: EvaluationBuffers) -> tuple[float, ...]:
        """Return what the lowest-numbered member that answers has passed as `own`.

        `own` must not be empty. It is used itself if none of the first SENDERS_MAX members answers.
        """
        share = Share(0, (len(own),), tuple(own))
        empty = Share(0)
        shares = self._evaluate_and_exchange(
            lambda number: share if number < SENDERS_MAX else empty, empty, buffers
        )
        self._missing = [it for it in range(self._peers.share_count) if it not in shares]
        first = next((shares[it] for it in sorted(shares) if shares[it].sums), share)
        if self._group_peers_with_copies is not None:
            first = self._gather_from_ranks(self._group_peers_with_copies, [first])[0]
        return first.sums

    def is_first_survivor(self) -> bool | None:
        """Return whether all members with a lower number than this one were lost during `run`.

        If so, this group becomes the main one, which saves and logs (main_rank.py). A member is
        *lost* if its share is missing and it is no longer alive. One that has sent its share and
        then left does not count as lost, since it may simply have finished its script.

        Return None if this member is a learner, or is the only member with a share. Return False
        if this member has left the quorum itself.
        """
        peers = self._peers
        if peers.share_count == 1 or peers.is_learner:
            return None
        if peers.is_lost(peers.own_number):
            return False
        earlier = range(peers.own_number)
        return all(number in self._missing and not peers.is_alive(number) for number in earlier)

    def _evaluate_and_exchange(
        self, evaluate: Callable[[int], Share], empty: Share, buffers: EvaluationBuffers
    ) -> dict[int, Share]:
        """Evaluate this member's share. Return it, and the others' shares that arrive in time.

        The keys are the members' numbers. A learner sends `empty` in place of a share.
        """
        peers = self._peers
        if len(peers.members) == 1:
            return {peers.own_number: evaluate(peers.own_number)}
        if not peers.is_learner:
            # Tell the learners that the evaluation has begun, without waiting for them.
            learners = range(peers.share_count, len(peers.members))
            peers.exchange("begun", b"", learners, timeout_s=0.0)
        elif not self._await_beginning():
            # This member is a learner, and the others have not begun. So all shares are missing,
            # and `run` evaluates them itself.
            return self._shares_on_all_ranks({})
        shares = self._evaluate_with_same_buffers(evaluate, empty, buffers)
        return self._shares_on_all_ranks(shares)

    def _evaluate_with_same_buffers(
        self, evaluate: Callable[[int], Share], empty: Share, buffers: EvaluationBuffers
    ) -> dict[int, Share]:
        """Hand the buffers over, evaluate, and exchange shares. Repeat that if the source dies."""
        peers = self._peers
        handover = BufferHandover(peers, buffers, SHARE_TIMEOUT_S)
        holds_whole_model = (
            self._group_peers_with_copies is not None or self._runtime.group_size == 1
        )
        shares: dict[int, Share] = {}
        # Member 0 is the first source of the buffers. The loop repeats only if a source fails.
        for source in range(peers.share_count):
            began_at = time.monotonic()
            has_buffers = handover.run(source)
            buffers_s = time.monotonic() - began_at
            own = empty if peers.is_learner else evaluate(peers.own_number)
            own = msgspec.structs.replace(own, has_buffers=has_buffers)
            own_share_s = time.monotonic() - began_at - buffers_s
            timeout_s = self._timeout_for_shares(buffers_s, own_share_s)
            shares = {peers.own_number: own} | self._exchange_shares(own, timeout_s)
            # The shares at hand can be added up if all were evaluated with the same buffers. That
            # is so if all had the source's buffers, or if there is at most one share. The empty
            # shares of learners do not count.
            have_buffers = [
                share.has_buffers for number, share in shares.items() if number < peers.share_count
            ]
            used_same_buffers = all(have_buffers) or len(have_buffers) <= 1
            if used_same_buffers:
                break
            # Some member did not get the buffers. In the next two cases, that is accepted.
            source_has_answered = source in shares
            if source_has_answered:
                # A source that still answers is not replaced.
                break
            if not holds_whole_model:
                # All ranks of the group would have to evaluate again together, and they have no way
                # to agree on that.
                break
            # The source has died before all had its buffers. Repeat the exchanges, with the next
            # member as the source. Each exchange has a key, which cannot be used a second time.
            peers.use_new_keys()
        return shares

    def _timeout_for_shares(self, buffers_s: float, own_share_s: float) -> float:
        """Return how long to wait for the others' shares, given this member's own durations."""
        if self._peers.is_learner:
            # A learner has no share to time, so it uses the timeout of a collective. The wait for
            # a member ends earlier if its sums arrive, or if it leaves the quorum.
            return self._runtime.view().config.collective_timeout_s
        # The handover of the buffers took `buffers_s`. That time counts towards SHARE_TIMEOUT_S.
        return max(SHARE_TIMEOUT_S - buffers_s, SHARE_TIMEOUT_FACTOR * own_share_s)

    def _sum(
        self, batches: Iterable[Any], measure: Callable[[Any], Any]
    ) -> tuple[tuple[int, ...], tuple[float, ...]]:
        """Return the shape and the elements of the sum. Without a batch both are empty."""
        total: torch.Tensor | None = None
        with torch.no_grad():
            for batch in batches:
                self._runtime.timekeeper.note_evaluation()
                found = measure(batch)
                if not isinstance(found, torch.Tensor):
                    found = torch.as_tensor(found, dtype=torch.float64, device="cpu")
                found = found.double()
                total = found if total is None else total + found
        if total is None:
            return (), ()
        return tuple(total.shape), tuple(total.flatten().tolist())

    # ---- with the other groups

    def _await_beginning(self) -> bool:
        """Wait as a learner until the others begin. If they do not, drop out and return False.

        Suppose that the script counts its own steps, and evaluates at every hundredth. A restarted
        group counts from 0 again, so it calls for an evaluation that the others do not make. It
        would wait for their sums, while they wait for it in their next step. To detect that, the
        others tell each learner when they begin an evaluation.

        Rank 0 drops out for its whole group, which ends the wait of the other ranks too.

        Exception: only a group that is still catching up can drop out. A learner may have
        finished catching up at the end of the latest step. Such a learner waits for up to
        SHARE_TIMEOUT_S, and then just returns False.
        """
        runtime = self._runtime
        may_drop_out = runtime.view().is_learner and runtime.group_rank == 0
        timeout_s = SHARE_TIMEOUT_S
        if may_drop_out:
            timeout_s = min(timeout_s, LEARNER_TIMEOUT_S * 2**self.times_dropped_out)
        deadline = time.monotonic() + timeout_s
        # `exchange` returns an entry for each member whose message "begun" has arrived.
        have_begun = self._peers.exchange("begun", b"", range(self._peers.share_count), timeout_s)
        # A learner that comes late misses the message: the others send "begun", and disconnect
        # without waiting for the learners. The late learner's `exchange` then returns at once,
        # with no entry. So a return before the deadline also suggests that the others have begun.
        may_have_begun_earlier = time.monotonic() < deadline
        if have_begun or may_have_begun_earlier:
            return True
        if may_drop_out and self._peers.quorum is not None:
            self.times_dropped_out += 1
            why = _EVALUATES_ALONE.format(timeout_s)
            runtime.feed(DropOut(self._peers.quorum.id, DropOutReason.LATE, why))
        return False

    def _exchange_shares(self, own: Share, timeout_s: float) -> dict[int, Share]:
        """Return the shares of all other members that are alive and come in time."""
        everybody = range(len(self._peers.members))
        answers = self._peers.exchange("shares", msgspec.msgpack.encode(own), everybody, timeout_s)
        return {
            peer: msgspec.msgpack.decode(answer, type=Share) for peer, answer in answers.items()
        }

    # ---- with the other ranks of this group

    def _gather_from_ranks(self, group_peers: GroupPeers, own: list[Share]) -> list[Share]:
        """Return the results of all this group's ranks. Raises ConfigError if batches differ."""
        values = group_peers.gather(msgspec.msgpack.encode(own), self._peers.settle_after_failure)
        found = [
            share for value in values for share in msgspec.msgpack.decode(value, type=list[Share])
        ]
        if any(share.order != own[0].order for share in found):
            raise ConfigError(
                "the ranks of this group evaluate different batches: give all ranks the same "
                "loader, without torch's DistributedSampler"
            )
        return found

    def _shares_on_all_ranks(self, shares: dict[int, Share]) -> dict[int, Share]:
        """Return those of `shares` that have arrived on every rank of this group.

        `run` evaluates each share that is not returned. Ranks that hold parts of the model must all
        evaluate the same batches, since their forward passes may need each other.

        Exception: ranks that hold copies of the model evaluate independently of each other, so each
        keeps all of its `shares`.
        """
        missing = [number for number in range(self._peers.share_count) if number not in shares]
        if self._group_peers_with_copies is None:
            missing = self._missing_on_any_rank(missing)
        return {number: share for number, share in shares.items() if number not in missing}

    def _missing_on_any_rank(self, missing: list[int]) -> list[int]:
        """Return the numbers of the shares that any rank lacks. `missing` has this rank's."""
        if self._runtime.group_size == 1:
            return missing
        values = self._peers.gather_within_group(msgspec.msgpack.encode(missing))
        lacking: set[int] = set()
        for value in values:
            lacking.update(msgspec.msgpack.decode(value, type=list[int]))
        # `lacking` includes `missing`. But a failed gather gives no values, and leaves it empty.
        return sorted(lacking or missing)

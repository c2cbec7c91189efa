"""Lets the ranks of a replica group agree on how to join, and on a checkpoint."""

import contextlib
import dataclasses
import time

import msgspec

from everstep.errors import GroupDrained, GroupFailed, PeerLost, StepInterrupted
from everstep.replica_groups.collectives.store import StoreClient
from everstep.replica_groups.engine.member.runtime import MemberRuntime

# The wait has no limit: one rank may read its part of a checkpoint for much longer than another.
WARN_AFTER_S = 30.0
# In `post`, a rank waits this long for the others, whose scripts may be waiting for this one. It
# covers the skew of ranks that run the same code, and need not grow with the length of a step.
PATIENCE_S = 2.0
_STORE_TIMEOUT_S = 5.0
_POLL_S = 0.01
# A rank posts this when it stops waiting. Ranks that post after it are late.
_TIME_IS_UP = b""


@dataclasses.dataclass(frozen=True)
class Posted:
    """The values that the ranks have posted so far, by rank, and in the order of their arrival."""

    # All ranks see the same ranks as punctual.
    punctual: dict[int, bytes] = dataclasses.field(default_factory=dict)
    late: dict[int, bytes] = dataclasses.field(default_factory=dict)
    are_all_punctual: bool = False


class RankExchange:
    """Gathers values among the ranks of this group, also while the group is entering a quorum.

    In general, gathering on the way into a quorum can deadlock (group_peers.py): rank 0 could wait
    here for rank 1, while rank 1 waits for rank 0 to enter the quorum. But it is safe while the job
    resumes from a checkpoint, since no rank enters the quorum before all ranks have read their
    checkpoint. If the group is evicted meanwhile, a rank that waits here stops waiting.
    """

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime

    def exchange(self, name: str, value: bytes, *, awaited: str) -> list[bytes]:
        """Return the `value` of every rank. All pass the same `name`, and a new one in each call.

        `awaited` says what the other ranks have yet to do, for the log.

        Raises GroupFailed if a rank is lost. Raises StepInterrupted if the group is evicted
        meanwhile, and GroupDrained if it has left the job.
        """
        runtime = self._runtime
        # The group peers are the group's other ranks. A group of one rank has none.
        if runtime.group_peers is None:
            return [value]
        began_at = time.monotonic()
        with runtime.changed:
            evictions_before = runtime.replica.evictions
        has_warned = False

        def check_wait() -> None:
            """Raise or warn if it is time to. `gather` calls this periodically while it waits."""
            nonlocal has_warned
            with runtime.changed:
                if runtime.replica.departure.has_left:
                    raise GroupDrained
                if runtime.replica.evictions != evictions_before:
                    raise _Interrupted
            if time.monotonic() - began_at > WARN_AFTER_S and not has_warned:
                has_warned = True
                runtime.log.warning("waiting: the other ranks of this group have yet %s", awaited)

        try:
            return runtime.group_peers.gather(value, check_wait, name=name)
        except _Interrupted:
            raise StepInterrupted("this group is no longer a member of the job") from None
        except GroupFailed:
            # If another error has ended this group's part in the job, `check` raises that error.
            runtime.check()
            # Suppose that the group has left the job, so a group peer has raised GroupDrained and
            # has exited. This rank then calls `gather`, which reports the group peer as lost. But
            # nothing has failed, so this rank raises GroupDrained too.
            if runtime.replica.departure.has_left:
                raise GroupDrained from None
            raise

    def post(self, name: str, value: bytes, *, is_emergency: bool) -> Posted:
        """Show `value` to the other ranks, whenever they come, and wait briefly for theirs.

        Before a save, the ranks post their tensors' checksums to a list in their group's store, so
        that only one of them copies each tensor that they share (checkpoints/slices.py).

        If the store fails, the result is empty, although the others may have seen `value`. The
        training thread calls this, or with `is_emergency` the emergency save thread.
        """
        runtime = self._runtime
        assert runtime.group_peers is not None
        try:
            with (
                contextlib.nullcontext() if is_emergency else runtime.waiting(),
                contextlib.closing(runtime.group_peers.connect(name)) as client,
            ):
                board = self._post_and_wait(client, name, value)
        except (PeerLost, TimeoutError) as error:
            text = (
                "this rank copies its whole state for a checkpoint, as rank 0 does not answer: %s"
            )
            runtime.log.warning(text, str(error))
            return Posted()
        punctual = board.index(_TIME_IS_UP) if _TIME_IS_UP in board else len(board)
        entries = [msgspec.msgpack.decode(it) for it in board if it != _TIME_IS_UP]
        return Posted(
            punctual=dict(entries[:punctual]),
            late=dict(entries[punctual:]),
            are_all_punctual=punctual == runtime.group_size,
        )

    def _post_and_wait(self, client: StoreClient, name: str, value: bytes) -> list[bytes]:
        """Return the store's list of posts, once all ranks have posted or one has timed out."""
        entry = msgspec.msgpack.encode((self._runtime.group_rank, value))
        board = client.post(name, [entry], 0, _STORE_TIMEOUT_S)
        deadline = time.monotonic() + PATIENCE_S
        while len(board) < self._runtime.group_size and _TIME_IS_UP not in board:
            time.sleep(_POLL_S)
            values = [_TIME_IS_UP] if time.monotonic() >= deadline else []
            board += client.post(name, values, len(board), _STORE_TIMEOUT_S)
        return board


class _Interrupted(Exception):
    """Carries an eviction out of `GroupPeers.gather`.

    StepInterrupted cannot do that: `gather` would take it for a lost rank, and raise GroupFailed.
    """

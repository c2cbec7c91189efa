"""Lets the ranks of a replica group agree on a checkpoint, without torch.distributed."""

import contextlib
import select
import time

import torch.distributed as dist

from everstep.engine.member.runtime import MemberRuntime
from everstep.errors import EverstepError, GroupDrained, GroupFailed, StepInterrupted

# The wait has no limit: one rank may read its part of a checkpoint for much longer than another.
WARN_AFTER_S = 30.0
# In `try_exchange`, a rank waits this long for one that may be validating or exporting the model.
PATIENCE_S = 1800.0
# It waits only this long where the other rank may never come, or may be waiting for this one. That
# is half of the shortest time after which a rank counts as hung.
BRIEF_PATIENCE_S = 5.0
_POLL_MS = 50


class RankExchange:
    """Gathers values among the ranks of this group, also while the group is entering a quorum.

    In general, gathering on the way into a quorum can deadlock (siblings.py): rank 0 could wait
    here for rank 1, while rank 1 waits for rank 0 to enter the quorum. But it is safe while the job
    resumes from a checkpoint, since no rank enters the quorum before all ranks have read their
    checkpoint. If the group is evicted meanwhile, a rank that waits here gives up.
    """

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime

    def exchange(self, name: str, value: bytes) -> list[bytes]:
        """Return the `value` of every rank. All pass the same `name`, and a new one in each call.

        Raises GroupFailed if a rank is lost. Raises StepInterrupted if the group is evicted
        meanwhile, and GroupDrained if it has left the job.
        """
        runtime = self._runtime
        # The siblings are the group's other ranks. A group of one rank has none.
        if runtime.siblings is None:
            return [value]
        began_at = time.monotonic()
        with runtime.changed:
            evictions_before = runtime.replica.evictions
        has_warned = False

        def check_wait() -> None:
            """Give up or warn if it is time to. `gather` calls this periodically while it waits."""
            nonlocal has_warned
            with runtime.changed:
                if runtime.replica.departure.has_left:
                    raise GroupDrained
                if runtime.replica.evictions != evictions_before:
                    raise _Interrupted
            if time.monotonic() - began_at > WARN_AFTER_S and not has_warned:
                has_warned = True
                runtime.log.warning(
                    "waiting: the other ranks of this group have yet to make their Checkpointer, "
                    "or to read their part of a checkpoint"
                )

        try:
            return runtime.siblings.gather(value, check_wait, name=name)
        except _Interrupted:
            raise StepInterrupted("this group has lost its place in the job") from None
        except GroupFailed:
            # If another error has ended this group's part in the job, `check` raises that error.
            runtime.check()
            # Suppose that the group has left the job, so a sibling has raised GroupDrained and has
            # exited. This rank then calls `gather`, which reports the sibling as lost. But nothing
            # has failed, so this rank raises GroupDrained too.
            if runtime.replica.departure.has_left:
                raise GroupDrained from None
            raise

    def try_exchange(self, name: str, value: bytes, *, is_rescue: bool) -> list[bytes] | None:
        """Return the `value` of every rank, or None if one does not come in time.

        One rank may get None while the others get the values. The training thread calls this, or
        with `is_rescue` the rescue thread. Raises GroupFailed if a rank is known to be lost.
        """
        runtime = self._runtime
        assert runtime.siblings is not None
        began_at = time.monotonic()
        try:
            with (
                contextlib.nullcontext() if is_rescue else runtime.waiting(),
                contextlib.closing(runtime.siblings.connect(name)) as client,
            ):
                client.bring(name, runtime.group_rank, runtime.group_size, value, BRIEF_PATIENCE_S)
                poll = select.poll()
                poll.register(client.fileno(), select.POLLIN)
                while not poll.poll(_POLL_MS):
                    runtime.check()
                    if time.monotonic() - began_at > self._patience_s(is_rescue=is_rescue):
                        return None
                return client.take(name, runtime.group_size, BRIEF_PATIENCE_S)
        except GroupFailed:
            raise
        except (EverstepError, TimeoutError):
            return None

    def _patience_s(self, *, is_rescue: bool) -> float:
        departure = self._runtime.replica.departure
        is_ending = departure.has_left or departure.has_some_script_ended
        # With a process group, the other rank may be in a collective of the script's own.
        return BRIEF_PATIENCE_S if is_rescue or is_ending or dist.is_initialized() else PATIENCE_S


class _Interrupted(Exception):
    """Carries an eviction out of `Siblings.gather`.

    StepInterrupted cannot do that: `gather` would take it for a lost rank, and raise GroupFailed.
    """

"""Adds up how each group has spent its time, over all its processes that this lighthouse has seen.

A process reports its own time in its heartbeats (ledger.py). The rest of the group's wall time
passed without a process, and counts as absent.
"""

import dataclasses

import msgspec

from everstep.core.ledger import Account, Spent
from everstep.core.types import BoundedDict

GROUPS_MAX = 10_000


@dataclasses.dataclass
class _Group:
    began_at: float
    last_seen_at: float
    # The random id of the group's latest process. `current` is the time that it has reported.
    nonce: str
    current: Spent
    # The total milliseconds of the group's earlier processes, in the order of Account.
    earlier_ms: tuple[int, ...] = (0,) * len(Account)
    # The job's step, as the group has last reported it.
    step: int | None = None

    @property
    def totals_ms(self) -> tuple[int, ...]:
        current_ms = msgspec.structs.astuple(self.current)
        return tuple(map(sum, zip(self.earlier_ms, current_ms, strict=True)))


class GroupLedgers:
    """Adds up the time of each group's processes, for the `ledger` in a job's status."""

    def __init__(self) -> None:
        self._groups: dict[str, _Group] = BoundedDict(GROUPS_MAX)

    def record_time_spent(self, replica_id: str, nonce: str, spent: Spent, now: float) -> None:
        """Note the time that a heartbeat reports. A new nonce means a new process of the group."""
        group = self._groups.get(replica_id)
        if group is None:
            # The process began to count its time before its first heartbeat, so backdate it.
            self._groups[replica_id] = _Group(now - spent.total_ms / 1e3, now, nonce, spent)
            return
        if group.nonce != nonce:
            group.earlier_ms = group.totals_ms
            group.nonce = nonce
        group.current = spent
        group.last_seen_at = now

    def forget(self, replica_id: str) -> None:
        self._groups.pop(replica_id, None)

    def note_step(self, replica_id: str, step: int) -> None:
        """Note the step of the heartbeat that was just passed to `record_time_spent`."""
        self._groups[replica_id].step = step

    def steps(self) -> dict[str, int | None]:
        return {name: group.step for name, group in self._groups.items()}

    def status(self) -> dict[str, dict[str, float]]:
        """Return each group's seconds up to its last heartbeat.

        There is an entry for each Account, such as `training_s`, and `absent_s` for the time
        without a process. `wall_s` is the sum of them all.
        """
        return {name: _seconds(group) for name, group in self._groups.items()}


def _seconds(group: _Group) -> dict[str, float]:
    spent_ms = {
        account.name.lower(): ms for account, ms in zip(Account, group.totals_ms, strict=True)
    }
    present_ms = sum(spent_ms.values())
    wall_ms = max(present_ms, round((group.last_seen_at - group.began_at) * 1e3))
    spent_ms |= {"absent": wall_ms - present_ms, "wall": wall_ms}
    return {f"{name}_s": ms / 1e3 for name, ms in spent_ms.items()}

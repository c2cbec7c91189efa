"""The result of the demo in numbers, as `everstep demo --json` prints it."""

import dataclasses

import torch

import everstep as es
from everstep.link.operate import job_status
from everstep.link.subscribe import target


@dataclasses.dataclass
class Measurements:
    """What one group has measured around the kill. A figure that it cannot measure stays 0."""

    # The time from the kill to a surviving group's next commit.
    survivor_pause_s: float = 0.0
    # The time from the kill until the killed group's script ran again.
    restart_s: float = 0.0
    # The time from that restart to the killed group's first commit.
    rejoin_s: float = 0.0
    # The number of steps that this group computed, but that did not commit.
    steps_lost: int = 0

    def of_all_groups(self, manager: es.Manager) -> Measurements:
        """Return each figure's maximum over all groups. All groups call this together."""
        numbers = torch.tensor(dataclasses.astuple(self), dtype=torch.float64)
        manager.allreduce(numbers, op="max").wait()
        pause_s, restart_s, rejoin_s, lost = (round(number, 4) for number in numbers.tolist())
        return Measurements(pause_s, restart_s, rejoin_s, int(lost))


def as_the_lighthouse_saw_it() -> dict[str, object]:
    """Return how the killed group got its state back, and where each group's time went."""
    kinds = {es.EventKind.RECOVERY_ENDED}
    with es.subscribe_events(after="oldest", follow=False, kinds=kinds) as events:
        # Take the last recovery that has succeeded.
        *_, recovery = (event for event in events if event.outcome == "done")
    return {
        "recovered_bytes": recovery.done_bytes,
        "recovery_s": recovery.seconds,
        "recovery_donors": recovery.donors,
        "recovery_transport": recovery.transport,
        "ledger": job_status(target())["ledger"],
    }

"""Finds the proof that a job's script has a mistake, which no restart would cure.

An agent names an exception that looks like a mistake (`WorkersFailed.mistake`). One failure proves
nothing, since processes that race for a cache raise what a typo raises. The proof is that one
*witness* fails in that way several times in a row. Each group is a witness. So is the main rank,
whose role passes to another group at each of its failures.
"""

from everstep.core.rendezvous.node_messages import WorkersFailed
from everstep.core.types import BoundedDict

IN_A_ROW = 3
GROUPS_MAX = 10_000
TEXT_CHARS_MAX = 1000
# This stands for the main rank among the names of groups.
_MAIN = None


class Mistakes:
    """Counts, for each witness, the failures in a row that look like one and the same mistake."""

    def __init__(self) -> None:
        self._latest: dict[str | None, tuple[str, int]] = BoundedDict(GROUPS_MAX)

    def is_proven_by(self, failed: WorkersFailed) -> bool:
        """Note an agent's report, and return whether it completes the proof."""
        mistake = failed.mistake[:TEXT_CHARS_MAX]
        count = self._count(failed.group[:TEXT_CHARS_MAX], mistake)
        if failed.is_mistake_of_main:
            count = max(count, self._count(_MAIN, mistake))
        if not mistake or count < IN_A_ROW:
            return False
        self.forget()
        return True

    def forget(self) -> None:
        """Begin anew, since the user may repair the script and start the job again."""
        self._latest.clear()

    def _count(self, witness: str | None, mistake: str) -> int:
        earlier, count = self._latest.get(witness, ("", 0))
        count = count + 1 if mistake == earlier else 1
        self._latest[witness] = (mistake, count)
        return count

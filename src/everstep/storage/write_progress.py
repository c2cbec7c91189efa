"""How the nodes that write one checkpoint learn of each other's progress, through empty files.

A node writes its parts in *batches*: the parts of consecutive ranks, or the shared state. The files
of a batch have the same random token in their names. The rest is in two subfolders of the write's
own folder, so that the checkpoint has only its parts and its record:

    WRITERS/rank-8-15.TOKEN.COUNT      a heartbeat of the node that writes this batch
    WRITERS/rank-8-15.TOKEN.done       the batch is durable
    PUBLISHERS/ID+8-15+40-47.COUNT     a publisher's heartbeat, with the ranks that nobody writes
    PUBLISHERS/complete                the checkpoint has its record

Only the publishers list WRITERS, which has one entry for each node. The others list PUBLISHERS,
which has a few however large the job is. Nobody polls for a name, since mounts cache that it is
missing.
"""

import collections
import dataclasses
import re
from collections.abc import Collection, Iterable

from everstep.core.memory.parts import CheckpointId, PartId
from everstep.storage.heartbeat import SILENT_S, Silence
from everstep.storage.stored_checkpoint import FileRange

COMPLETE = "complete"
DONE = "done"
# A node that has shown no heartbeat at all after this time counts as lost.
START_S = 5.0
# A publisher asks for at most this many ranges of ranks at a time, since a name has 255 bytes.
REQUESTS_MAX = 16

_WRITER = re.compile(
    r"(?P<kind>rank|shared)-(?P<first>\d+)-(?P<last>\d+)\.(?P<token>[0-9a-f]{8})\.(?P<end>\w+)"
)
_REQUEST = re.compile(r"\+(\d+)-(\d+)")


@dataclasses.dataclass(frozen=True, order=True)
class Batch:
    """Parts that one node writes together."""

    is_shared: bool
    files: FileRange

    @property
    def label(self) -> str:
        kind = "shared" if self.is_shared else "rank"
        return f"{kind}-{self.files.first}-{self.files.last}.{self.files.token}"

    @property
    def indices(self) -> range:
        return range(self.files.first, self.files.last + 1)

    def parts(self, checkpoint: CheckpointId) -> list[PartId]:
        slices = len(self.indices) if self.is_shared else 0
        return [PartId(checkpoint, index, slices) for index in self.indices]


def consecutive(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Return the first and the last of each run of consecutive numbers."""
    runs: list[tuple[int, int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][1] == number - 1:
            runs[-1] = (runs[-1][0], number)
        else:
            runs.append((number, number))
    return runs


def publisher_label(publisher: str, lost_ranks: Collection[int]) -> str:
    runs = consecutive(lost_ranks)[:REQUESTS_MAX]
    return publisher + "".join(f"+{first}-{last}" for first, last in runs)


def requested_ranks(names: Iterable[str], held: Iterable[int]) -> set[int]:
    """Return those of the ranks `held` that the publishers' heartbeats ask for."""
    runs = [(int(first), int(last)) for name in names for first, last in _REQUEST.findall(name)]
    return {rank for rank in held if any(first <= rank <= last for first, last in runs)}


class WritersWatch:
    """A publisher's view of the other nodes, from its listings of WRITERS."""

    def __init__(self, world_size: int, waited_s: float) -> None:
        """`waited_s` is the time that the other nodes have had already."""
        self._world_size = world_size
        self._waited_s = waited_s
        self._done: set[Batch] = set()
        # A heartbeat may be missing from one listing, while it is being replaced.
        self._silences: dict[Batch, Silence] = collections.defaultdict(Silence)

    def note(self, names: Iterable[str], paused_s: float) -> None:
        self._waited_s += paused_s
        # A batch is no longer done if the other publisher has given up, and has deleted it.
        self._done = set()
        heartbeats = collections.defaultdict(set)
        for found in filter(None, map(_WRITER.fullmatch, names)):
            files = FileRange(int(found["first"]), int(found["last"]), found["token"])
            batch = Batch(found["kind"] == "shared", files)
            if found["end"] == DONE:
                self._done.add(batch)
            else:
                heartbeats[batch].add(found[0])
        for batch in self._silences.keys() | heartbeats.keys():
            self._silences[batch].note(heartbeats[batch], paused_s)

    def files(self) -> tuple[tuple[FileRange, ...], FileRange] | None:
        """Return the files of the ranks and of the shared state, or None if any is not durable."""
        tokens = {
            rank: batch.files.token
            for batch in sorted(self._done)
            if not batch.is_shared
            for rank in batch.indices
        }
        shared = [batch.files for batch in self._done if batch.is_shared]
        if not shared or any(rank not in tokens for rank in range(self._world_size)):
            return None
        by_token = collections.defaultdict(list)
        for rank, token in tokens.items():
            by_token[token].append(rank)
        ranges = [
            FileRange(first, last, token)
            for token, ranks in by_token.items()
            for first, last in consecutive(ranks)
        ]
        return tuple(sorted(ranges)), max(shared)

    def lost(self) -> tuple[set[int], bool]:
        """Return the ranks whose parts nobody writes, and whether the same holds for shared state."""
        if self._waited_s < START_S:
            return set(), False
        living = {it for it, silence in self._silences.items() if silence.seconds < SILENT_S}
        batches = self._done | living
        covered = {rank for it in batches if not it.is_shared for rank in it.indices}
        return set(range(self._world_size)) - covered, not any(it.is_shared for it in batches)

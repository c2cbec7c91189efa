"""Double-buffers a rank's in-memory checkpoints, so that a save never overwrites the latest one.

Usually there are two sets: that of the committed checkpoint, and that of the next. But the agent may
still be writing the older one to the directory when a save needs its buffers. Then a third set
takes its place until that write ends, if the node has the memory. Otherwise the next save waits.
"""

import collections
import dataclasses
import functools
import time

from everstep.core.memory.messages import AbortCheckpoint, GetWriterState, WriterState
from everstep.core.memory.parts import CheckpointId, CheckpointKind
from everstep.core.status.conditions import ConditionKind
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer
from everstep.memory.nodes.peers import Peers
from everstep.net.memory_file import free_memory_bytes

# The keys of the buffers for a rank's own state, and for its slice of the state that is equal on
# all ranks. The buffer for another rank's replica has that rank as its key.
OWN = -1
SLICE = -2
# The third sets of a node's ranks may take this share of its free memory.
THIRD_SET_SHARE = 0.5
# A write that delays a save for this long is canceled, since the storage may never answer.
DELAY_MAX_S = 1800.0

_DELAYED = (
    "the next in-memory checkpoint waits for a slow write to the directory, since host memory has "
    "no room for a third copy"
)


@dataclasses.dataclass
class BufferSet:
    """The buffers that one rank fills for one checkpoint, by OWN, SLICE or a replica's rank."""

    by_key: dict[int, Buffer]
    # This is the checkpoint that was last committed in these buffers.
    checkpoint: CheckpointId = dataclasses.field(default_factory=CheckpointId)

    def free(self) -> None:
        for buffer in self.by_key.values():
            buffer.free()


class BufferSets:
    """Rotates one rank's buffer sets. `next` is the set for the next save.

    The training thread fills `next` while a save is due. The background thread calls the methods.
    """

    def __init__(self, agent: AgentClient, peers: Peers, *, has_directory: bool) -> None:
        self._agent = agent
        self._peers = peers
        self._has_directory = has_directory
        self.next = self._new_set()
        self._committed = self._new_set()
        # Sets that a new one has replaced, because the agent was writing them to the directory.
        self._being_written: list[BufferSet] = []
        self._delayed_since: float | None = None

    def _new_set(self) -> BufferSet:
        new_buffer = functools.partial(self._peers.new_buffer, is_for_saves=True)
        return BufferSet(collections.defaultdict(new_buffer))

    def commit(self, checkpoint: CheckpointId) -> None:
        self.next.checkpoint = checkpoint
        self.next, self._committed = self._committed, self.next

    def lend(self, checkpoint: CheckpointId) -> None:
        """Leave `next` to the agent with the weights at a `break`, until another save needs it."""
        self.next.checkpoint = checkpoint

    @property
    def _is_next_lent(self) -> bool:
        return self.next.checkpoint.kind is CheckpointKind.AT_BREAK

    def claim_next(self, *, may_wait: bool) -> bool:
        """Return whether `next` may be overwritten.

        `may_wait` is False for the last save, at a stop or at the end of the loop. If there is no
        room for a third set, the agent's write is then canceled at once.
        """
        if self._is_next_lent:
            self._agent.tell(AbortCheckpoint(self.next.checkpoint))
            self.next.checkpoint = CheckpointId()
        writing = self._writing()
        for each in self._being_written:
            if each.checkpoint not in writing:
                each.free()
        self._being_written = [it for it in self._being_written if it.checkpoint in writing]
        if self.next.checkpoint in writing:
            size = sum(len(buffer.data) for buffer in self.next.by_key.values())
            self._delayed_since = self._delayed_since or time.monotonic()
            if size * self._peers.local_size <= THIRD_SET_SHARE * free_memory_bytes():
                self._being_written.append(self.next)
                self.next = self._new_set()
            elif may_wait and time.monotonic() < self._delayed_since + DELAY_MAX_S:
                self._agent.open_condition(ConditionKind.SAVES_SLOW, _DELAYED)
                return False
            else:
                self._agent.tell(AbortCheckpoint(self.next.checkpoint))
        self._delayed_since = None
        return True

    def free_unused(self, *, is_dropped: bool) -> None:
        """Free what the agent does not need, even if a loader's workers have inherited it.

        `is_dropped` means that the job has discarded the committed checkpoint too.
        """
        unused = [*self._being_written] if self._is_next_lent else [self.next, *self._being_written]
        if is_dropped:
            unused.append(self._committed)
        writing = self._writing()
        for each in unused:
            if each.checkpoint not in writing:
                each.free()

    def close(self) -> None:
        for each in (self.next, self._committed, *self._being_written):
            for buffer in each.by_key.values():
                buffer.close()

    def _writing(self) -> frozenset[CheckpointId]:
        """Return the checkpoints that the agent is writing to the directory."""
        if not self._has_directory:
            return frozenset()
        return self._agent.ask(GetWriterState(), WriterState).writing

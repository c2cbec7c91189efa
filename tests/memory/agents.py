"""An agent's MemoryServer in the test's own process, with the calls that a worker makes."""

import functools
import os

from everstep.core.memory.choice import Choice
from everstep.core.memory.messages import BeginGeneration, CommitCheckpoint, Keep
from everstep.core.memory.parts import CheckpointId, PartId
from everstep.core.rendezvous.node_messages import RoundInfo, Seed
from everstep.core.types import RendezvousRound
from everstep.launcher.config.settings import settings_of
from everstep.launcher.workers.memory_server import MemoryServer
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer
from everstep.settings.worker_environment import MEMORY_SERVER

SIZE = 5 << 20


class Agent:
    def __init__(self):
        self.server = MemoryServer(settings_of([__file__], os.environ), on_stopped=print)
        self.generation = 0
        self._buffers = []
        self._start_workers()
        self.client = AgentClient(self.server.variables()[MEMORY_SERVER], "")

    def _start_workers(self):
        round_ = RoundInfo(RendezvousRound(0, ""), 0, 1, store="")
        self.server.prepare(round_, Seed(), lambda: "127.0.0.1", is_restart=self.generation > 0)
        self.generation += 1

    def restart(self):
        """Do as the agent does once it has reaped its workers."""
        self.server.note_waiting()
        self._start_workers()

    def begin(self, **choice):
        choice = Choice(generation=self.generation, nodes=1, **choice)
        self.client.tell(BeginGeneration(choice, ranks=(0,), world_size=1))

    def buffer(self, size=SIZE, local_rank=0, *, is_for_saves=True):
        get_file = functools.partial(self.client.get_file, local_rank, is_for_saves=is_for_saves)
        buffer = Buffer(get_file)
        self._buffers.append(buffer)
        buffer.resize(size)
        return buffer

    def save(self, step, *, is_written=False):
        """Commit a new buffer that is filled with the step's number. Return it with its part."""
        buffer = self.buffer()
        buffer.data[:] = bytes([step]) * SIZE
        part = PartId(CheckpointId(self.generation, step, world_size=1), 0)
        self.client.tell(Keep(part, buffer.contents()), buffer.descriptor)
        self.client.tell(CommitCheckpoint(part.checkpoint, is_written=is_written))
        return buffer, part

    def close(self):
        for buffer in self._buffers:
            buffer.close()
        self.server.begin_exit(has_job_finished=False)
        self.server.close(lambda: True, lambda: None)

"""What a rank has of one training stage, from the moment that the ranks have chosen a checkpoint.

A script may have several *stages*, such as pretraining and fine-tuning, each with its own
checkpointer `name`. A stage is *complete* once its loop has ended and a later stage's has begun.
"""

import contextlib
import functools

import msgspec

from everstep.core.memory.choice import Choice
from everstep.core.memory.messages import NodeInfo
from everstep.core.memory.parts import PartId
from everstep.memory.errors import finished_error, mismatch_error
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers
from everstep.memory.options import Options
from everstep.memory.resizing.sizes import Sizes
from everstep.memory.resuming.same_start import SameStart
from everstep.memory.resuming.schedule_resume import ScheduleResume
from everstep.memory.resuming.succession import Succession
from everstep.memory.saved import Saved
from everstep.memory.setup_files import SetupFiles
from everstep.memory.skipping.skips import Skips
from everstep.monitor.progress_file import ProgressFile

OTHER_LOOPS = (
    "the script's loops differ from those in which the checkpoint was saved. After a restart, only "
    "the start of memory.epochs() or memory.steps() may change"
)


class Stage:
    """The parts that a Resumer, its MemorySession and the loop all use."""

    def __init__(
        self,
        options: Options,
        agent: AgentClient,
        peers: Peers,
        choice: Choice,
        parts: list[PartId],
        node: NodeInfo,
    ) -> None:
        self.options = options
        self.agent = agent
        self.peers = peers
        self.rank = peers.rank
        # The ranks' common decision whether to resume, and from which checkpoint.
        self.choice = choice
        # The files to resume from, if any: the rank's own, and then those with the tensors that are
        # equal on all ranks.
        self.parts = parts
        self._node = node
        # The checkpoint has neither been given up nor been loaded for the last time.
        self.is_resuming = bool(parts)
        self.progress = ProgressFile()
        self.sizes = Sizes(agent, peers, options, choice)
        self.schedule = ScheduleResume(agent, options, self.sizes, peers.world_size)
        self.succession = Succession(agent, peers, options, choice)
        self.skips = Skips(agent, self.progress, options, choice, peers.rank)
        self.start = SameStart(agent, peers, options)
        self.files = SetupFiles(agent, options.directory, peers.rank)
        self.at_finish = contextlib.ExitStack()

    @functools.cached_property
    def record(self) -> Saved:
        """What the checkpoint has besides the objects. All ranks first read this together."""
        encoded = self.sizes.open(self.parts, self._node.former_sizes)
        return msgspec.msgpack.decode(encoded, type=Saved)

    def any_rank(self, flag: bool) -> bool:
        """Return whether any rank has passed True. This waits for all ranks, without a timeout.

        Do not call it once the session has started saving, since its background thread then uses
        the connections.
        """
        return self.sizes.any_rank(flag)

    def mismatch(self, why: str) -> Exception:
        """Return what to raise if the checkpoint does not fit the script."""
        return mismatch_error(self.agent, self.options, why)

    def finished(self, why: str) -> Exception:
        """Return the error for a finished training, once all agents know that nothing has failed."""
        error = finished_error(self.agent, self.options, why)
        self.any_rank(False)
        return error

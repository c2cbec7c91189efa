"""Saves checkpoints. The training thread copies the state, and a background thread does the rest.

The background threads of all ranks repeat these steps together:

1. They wait for the local copy, and compare checksums of the tensors that may be shared.
2. They give the files to their agents, and fetch the replicas.
3. They commit the checkpoint. Only then do the agents drop the previous one, whose files are reused.
4. They agree on the step of the next save.

A rank copies only its slice of the tensors that were equal on all ranks last time, and step 1
verifies that they still are. If not, the save is repeated after the next step. A process's first
save copies nothing: it finds out what is shared, and whether the nodes have enough memory.

The training thread never waits for another rank's training thread, so a save cannot deadlock.
"""

import collections
import dataclasses
import math
import queue
import threading
import time
from collections.abc import Mapping

import msgspec
import torch

from everstep.core.memory.choice import replicated_node
from everstep.core.memory.messages import Abort, CheckpointId, Choice, Commit, Drop, Keep, Part
from everstep.memory.agent import Agent
from everstep.memory.buffers import Buffer, checksum
from everstep.memory.host_memory import allowing_growth, why_too_small
from everstep.memory.peers import Peers
from everstep.memory.schedule import Schedule
from everstep.memory.state_files import LiveState, Sizes
from everstep.memory.step_check import Comparison

# After this many failed saves in a row, the checkpoint is dropped. The script's own may be newer.
FAILURES_MAX = 3
# When a rank dies, the others lose their connections, and soon stop. A rank that instead trains on
# for this many seconds and steps has lost only its connection.
DISCONNECTED_S = 60.0
DISCONNECTED_STEPS = 3
# A script that ends just after a resume waits this long for the line about the repeated step.
COMPARISON_TIMEOUT_S = 5.0

_UNEVEN = "the ranks have made different numbers of optimizer steps"
# These are the keys of a rank's two buffers. A replica's buffer has its rank as the key.
_OWN = -1
_SLICE = -2


class _Report(msgspec.Struct, frozen=True, kw_only=True):
    """What one rank has copied, or what several have."""

    # The step, and the number of steps in this epoch. It is None if the ranks differ in these.
    place: tuple[int, int] | None = None
    is_copied: bool = False
    # The checksums of the regions that are equal on these ranks, by key.
    checksums: dict[int, int] = {}
    # The copy is valid only if these regions are equal on all ranks.
    assumed_shared: set[int] = set()
    # A rank saves no more. The reason is empty if its training loop is over.
    is_last: bool = False
    reason: str = ""

    def merge(self, other: "_Report") -> "_Report":
        return _Report(
            place=self.place if self.place == other.place else None,
            is_copied=self.is_copied and other.is_copied,
            checksums=dict(self.checksums.items() & other.checksums.items()),
            assumed_shared=self.assumed_shared | other.assumed_shared,
            is_last=self.is_last or other.is_last,
            reason=self.reason or other.reason,
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Copy:
    """What the training thread hands to the background thread. It refers to no tensor."""

    report: _Report
    step: int = 0
    sizes: Sizes = dataclasses.field(default_factory=lambda: Sizes({}, 0))
    # The checksums of these copies are left to the background thread.
    unhashed: dict[int, memoryview] = dataclasses.field(default_factory=dict)
    began_at: float = 0.0
    pause_s: float = 0.0
    is_on_gpu: bool = False


class Saver:
    """Saves one rank's state. The public methods are for the training thread."""

    def __init__(self, agent: Agent, peers: Peers, choice: Choice, every_steps: int | None) -> None:
        self._agent = agent
        self._peers = peers
        self._generation = choice.generation
        self._schedule = Schedule(choice, every_steps)
        self._copies: queue.SimpleQueue[_Copy] = queue.SimpleQueue()
        self._comparisons: queue.SimpleQueue[Comparison] = queue.SimpleQueue()
        self._owes_comparison = choice.checkpoint is not None
        self._thread = threading.Thread(target=self._run, name="everstep-memory", daemon=True)
        self._failures = 0
        self._disconnected_at = math.inf
        self._steps_disconnected = 0
        # The training thread uses the remaining fields while a save is due, and the background
        # thread at all other times.
        self._next: dict[int, Buffer] = collections.defaultdict(Buffer)
        self._committed: dict[int, Buffer] = collections.defaultdict(Buffer)
        self._shared: set[int] = set()
        self._differing: set[int] = set()
        # The nodes are known to have room for a state of this size.
        self._own_bytes_max = 0
        self._shared_bytes_max = 0

    def start(self) -> None:
        self._thread.start()

    def checkpoint_at(self, step: int) -> CheckpointId:
        return CheckpointId(self._generation, step, self._peers.nonce, self._peers.world_size)

    def is_due(self, step: int) -> bool:
        """Return whether to call `save` after this step. The answer is the same on all ranks."""
        if time.monotonic() > self._disconnected_at + DISCONNECTED_S:
            self._steps_disconnected += 1
            if self._steps_disconnected == DISCONNECTED_STEPS:
                self.drop("the connection between two ranks has failed")
        return self._schedule.is_due(step)

    def save(
        self, state: Mapping[str, object], position: bytes, place: tuple[int, int], began_at: float
    ) -> bool:
        """Copy the state, or return False if it was only measured. `place` is as in _Report."""
        live = LiveState(state, position, self._shared)
        # Waiting for the script's own kernels is no cost of the save.
        waiting_since = time.monotonic()
        for device in live.gpus:
            torch.cuda.synchronize(device)
        began_at += time.monotonic() - waiting_since

        copies = {}
        fits = (
            live.sizes.own(live.shared) <= self._own_bytes_max
            and live.sizes.shared(live.shared) <= self._shared_bytes_max
        )
        if fits:
            own, slice_ = self._next[_OWN], self._next[_SLICE]
            copies = live.copy(own, slice_, self._peers.local_rank, self._peers.local_size)
        compared = live.large_keys() - self._differing
        checksums = live.checksums(compared - copies.keys())
        report = _Report(
            place=place, is_copied=fits, checksums=checksums, assumed_shared=live.shared
        )
        copy = _Copy(
            report=report,
            step=place[0],
            sizes=live.sizes,
            unhashed={key: copies[key] for key in compared & copies.keys()},
            began_at=began_at,
            pause_s=time.monotonic() - began_at,
            is_on_gpu=bool(live.gpus),
        )
        self._schedule.note_save(copy.step, is_copied=fits)
        self._copies.put(copy)
        return fits

    def report(self, comparison: Comparison) -> None:
        """Log how the first repeated step has gone, in one line for all ranks."""
        self._comparisons.put(comparison)

    def stop(self, reason: str = "") -> None:
        """Save no more on any rank. With a reason, the checkpoint is dropped too."""
        self._copies.put(_Copy(report=_Report(is_last=True, reason=reason)))
        self._schedule.stop()

    def wait_for_report(self) -> None:
        if self._owes_comparison:
            self._thread.join(COMPARISON_TIMEOUT_S)

    def drop(self, reason: str) -> None:
        """Drop this node's checkpoints, so that a restart does not go back ever further."""
        self._agent.tell(Drop(CheckpointId(self._generation + 1)))
        self._agent.warn(f"training continues without in-memory checkpoints: {reason}")

    # ---- the background thread

    def _run(self) -> None:
        try:
            while self._complete(self._copies.get()):
                if self._owes_comparison:
                    comparison = self._peers.all_reduce(self._comparisons.get(), Comparison.merge)
                    self._agent.tell(comparison.line())
                    self._owes_comparison = False
                self._schedule.agree_on_next(self._peers)
        except OSError:
            self._disconnected_at = time.monotonic()
        finally:
            self._schedule.stop()
            self._peers.close()
            for buffer in (*self._next.values(), *self._committed.values()):
                buffer.close()

    def _complete(self, copy: _Copy) -> bool:
        """Make a checkpoint of the ranks' copies, if they allow it. Return whether to continue."""
        cpu_before_s = time.thread_time()
        own = copy.report
        own.checksums.update({key: checksum(data) for key, data in copy.unhashed.items()})
        report = self._peers.all_reduce(own, _Report.merge)
        if report.is_last:
            self._end(report.reason)
            return False

        problem = _UNEVEN
        if report.place is not None:
            self._shared = set(report.checksums)
            self._differing |= own.checksums.keys() - self._shared
            if not report.is_copied or not report.assumed_shared <= self._shared:
                return self._make_room(copy.sizes)
            problem = self._replicate(self.checkpoint_at(copy.step))
        self._conclude(copy, problem)

        # Background work takes time from the training only if that runs on the CPU too.
        background_s = 0.0 if copy.is_on_gpu else time.thread_time() - cpu_before_s
        self._schedule.note_cost(copy.step, copy.pause_s + background_s)
        self._allocate(copy.sizes)
        return True

    def _replicate(self, checkpoint: CheckpointId) -> str:
        """Give the files to the agent, and fetch the replicas. Return any rank's problem, or ""."""
        peers = self._peers
        parts = {
            _OWN: Part(checkpoint, peers.rank),
            _SLICE: Part(checkpoint, peers.local_rank, peers.local_size),
        }
        for key, part in parts.items():
            self._agent.tell(Keep(part, self._next[key].contents()), self._next[key].descriptor)
        peers.barrier()
        partner = replicated_node(peers.node, len(peers.ranks_by_node))
        if partner is None:
            return ""
        problem = ""
        try:
            for rank in peers.ranks_by_node[partner][peers.local_rank :: peers.local_size]:
                peers.fetch(Part(checkpoint, rank), rank, self._next[rank])
        except OSError as error:
            problem = f"rank {peers.rank} cannot fetch a replica ({error})"
        return peers.all_reduce(problem, max)

    def _conclude(self, copy: _Copy, problem: str) -> None:
        """Commit or abort. Afterwards the agent holds none of the files in `_next`."""
        checkpoint = self.checkpoint_at(copy.step)
        if not problem:
            self._agent.tell(Commit(checkpoint, time.monotonic() - copy.began_at))
            self._next, self._committed = self._committed, self._next
            self._failures = 0
            return
        self._agent.tell(Abort(checkpoint))
        self._failures += 1
        if self._failures == FAILURES_MAX:
            self._agent.tell(Drop(checkpoint))
            self._agent.warn(
                f"in-memory checkpoints keep failing: {problem}. Until one succeeds, a restart "
                "uses the script's own checkpoint"
            )

    def _make_room(self, sizes: Sizes) -> bool:
        """Prepare for a state of this size, or return False if a node lacks the memory."""
        for buffer in self._next.values():
            buffer.free()
        own_bytes = sizes.own(self._shared)
        shared_bytes = sizes.shared(self._shared)
        if reason := why_too_small(self._agent, self._peers, own_bytes, shared_bytes):
            self._end(reason)
            return False
        self._own_bytes_max = allowing_growth(own_bytes)
        self._shared_bytes_max = allowing_growth(shared_bytes)
        self._allocate(sizes)
        return True

    def _allocate(self, sizes: Sizes) -> None:
        """Allocate the next copy's memory now, so that the training does not wait for that."""
        peers = self._peers
        self._next[_OWN].resize(sizes.own(self._shared))
        self._next[_SLICE].resize(sizes.of_slice(self._shared, peers.local_rank, peers.local_size))

    def _end(self, reason: str) -> None:
        unused = list(self._next.values())
        if reason:
            self.drop(reason)
            unused += self._committed.values()
        for buffer in unused:
            buffer.free()

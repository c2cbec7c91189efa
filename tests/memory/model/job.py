"""One node's agent with its real inventory and writers, and the messages that workers send it."""

import collections
import functools
import os

import xxhash
from msgspec.structs import replace

from everstep.core.memory import messages
from everstep.core.memory.choice import ResumeAction, Situation, Stored, choose
from everstep.core.memory.inventory import Inventory
from everstep.core.memory.parts import CheckpointId, CheckpointKind, Contents, PartId
from everstep.launcher.workers.memory_log import MemoryLog
from everstep.launcher.workers.memory_writes import MemoryWrites
from everstep.monitor.progress_file import RankProgress
from everstep.net.memory_file import memory_file
from everstep.storage.directory import Directory
from everstep.storage.directory_claim import wait_until_free
from everstep.storage.locations import stage_path
from everstep.storage.scan import Scan, complete_rollback

ROOT = "model://bucket/run"
KEEP_EVERY = 2
_DATA = b"state"


@functools.cache
def _file():
    descriptor = memory_file("model")
    os.write(descriptor, _DATA)
    return descriptor


class _Lines(MemoryLog):
    """Collects the lines that the agent would log."""

    def __init__(self):
        super().__init__()
        self.lines = []

    def note(self, name, update):
        if isinstance(update, messages.LogOnce):
            self.lines.append((name, update.text))


class Job:
    def __init__(self, clock, number, ranks):
        self.clock = clock
        self.ranks = ranks
        self._id = f"{number:08x}"
        self.inventory = Inventory()
        self.log = _Lines()
        files = collections.defaultdict(_file)
        self.writes = MemoryWrites(self._id, self.inventory, files, self.log, clock)
        self._dead_agents = set()
        # This has each stage's progress in the current attempt.
        self.progress = {}

    def tell(self, name, update):
        self.inventory.apply(name, update)
        self.log.note(name, update)
        self.writes.note(name, update)

    def has_said(self, name, text):
        return any(stage == name and text in line for stage, line in self.log.lines)

    def begin(self, name, bounds):
        """Choose a checkpoint as memory/resuming/agreement.py does, and return the choice."""
        directory = Directory(stage_path(ROOT, name), clock=self.clock)
        holdings = [self.inventory.holdings(name, reached=0)]
        situation = Situation(
            world_size=self.ranks,
            bounds=bounds,
            directory=directory.path,
            is_resizable=True,
            is_rolled_back=holdings[0].may_roll_back and bool(directory.listing().rollback),
        )
        use = messages.UseDirectory(
            path=directory.path, job=self._id, every_s=1800, holds_claim=True, keep_every=KEEP_EVERY
        )
        self.tell(name, use)
        holdings = [self.inventory.holdings(name, reached=0)]
        choice = choose(holdings, situation, Stored())
        if choice.action is ResumeAction.START:
            choice = self._load(name, directory, holdings, situation)
        if choice.action is ResumeAction.REFUSE:
            self._complete_earlier_stages()
            return choice
        ranks = tuple(range(self.ranks))
        self.tell(name, messages.BeginGeneration(choice, ranks, self.ranks))
        self.progress[name] = RankProgress(step=choice.checkpoint.step if choice.checkpoint else 0)
        return choice

    def _load(self, name, directory, holdings, situation):
        self.clock.run_threads()
        wait_until_free(
            directory.storage,
            self._id,
            self._dead_agents,
            lambda text: self.log.lines.append((name, text)),
        )
        scan = Scan.of(directory)
        situation = replace(situation, is_rolled_back=scan.listing.rollback is not None)
        choice = choose(holdings, situation, scan.stored)
        if choice.action is ResumeAction.REFUSE:
            return choice
        history = replace(
            choice.history,
            lineage=scan.lineage(choice, holdings, ()),
            first_generation=choice.history.first_generation or choice.generation,
        )
        choice = replace(choice, history=history)
        if choice.action is ResumeAction.LOAD:
            stored = scan.checkpoint(choice.checkpoint)
            for part in stored.parts():
                directory.open_part(stored, part)
            if choice.is_stage_complete:
                history = replace(history, completed_generation=choice.generation - 1)
            copy = replace(stored.id, generation=choice.generation - 1, kind=CheckpointKind.LOADED)
            choice = replace(choice, checkpoint=copy, folder=stored.folder, history=history)
            if scan.is_rollback_to(choice):
                choice = replace(choice, pending_rollback=stored.folder)
        scan.set_aside(choice, ())
        return choice

    def enter_loop(self, name, bounds, weights):
        self._complete_earlier_stages()
        self.tell(name, messages.EnterLoop(bounds))
        choice = self.inventory.stages[name].begin.choice
        if choice.checkpoint is None:
            self.tell(name, messages.BeginWithWeights(frozenset([hash(weights)])))
        if choice.pending_rollback:
            directory = Directory(choice.history.directory, clock=self.clock)
            complete_rollback(directory, choice.pending_rollback)

    def _complete_earlier_stages(self):
        for name, stage in self.inventory.stages.items():
            if stage.is_in_use and stage.loop_end and not stage.is_complete:
                self.writes.write_stage_end(name, self.progress[name])
                stage.complete()

    def make_step(self, name):
        progress = self.progress[name]
        self.progress[name] = progress._replace(step=progress.step + 1, steps=progress.steps + 1)

    def save(self, name, *, is_final=False, is_written=False, is_committed=True):
        """Save the current step in memory, and return the checkpoint."""
        step = self.progress[name].step
        generation = self.inventory.stages[name].begin.choice.generation
        kind = CheckpointKind.FINAL if is_final else CheckpointKind.REGULAR
        checkpoint = CheckpointId(generation, step, self._id, self.ranks, kind)
        contents = Contents(len(_DATA), xxhash.xxh3_64_intdigest(_DATA))
        for part in (
            *(PartId(checkpoint, it) for it in range(self.ranks)),
            PartId(checkpoint, 0, 1),
        ):
            self.tell(name, messages.Keep(part, contents))
        is_kept = step % KEEP_EVERY == 0
        if is_committed:
            is_written = is_written or is_kept or is_final
            self.tell(name, messages.CommitCheckpoint(checkpoint, 0.0, is_written, is_kept))
        return checkpoint

    def end_loop(self, name, weights):
        step = self.progress[name].step
        self.tell(name, messages.EndLoop(step, True, frozenset([hash(weights)])))

    def end_attempt(self):
        self.inventory.note_workers_exited()
        self.progress = {}

    def exit(self, *, has_finished):
        """Make the last writes as the MemoryServer does. Return the stages that lack their end."""
        for writer in self.writes.writers.values():
            writer.note_exit()
        if has_finished:
            for name, progress in self.progress.items():
                self.writes.write_job_end(name, progress)
        else:
            self.writes.write_held()
        self.clock.run_threads()
        for name, progress in self.progress.items() if has_finished else ():
            self.writes.record_job_end(name, progress, has_finished=True)
        self.clock.run_threads()
        for writer in self.writes.writers.values():
            writer.claim.release()
        return self.writes.lacking_finals()

    def vanish(self):
        """End the job as SIGKILL does."""
        self.clock.tickers.clear()
        self.clock.threads.clear()
        for writer in self.writes.writers.values():
            for write in writer._writes():
                write.close()

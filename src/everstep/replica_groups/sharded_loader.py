"""A loader for streaming data: a list of shards, each read by one replica group at a time.

shard_queue.py says who reads which shard, shard_readers.py gets this group's shards ready, and
loader_states.py shares what is needed to read on in another group's shard. This file hands the
batches to the script, and tells the other groups what this group has read.

A group normally keeps the others waiting at most SEEK_GRACE_S for a seek, and not for the retries
of a failed read. It waits longer at a resume, in or just after an outage, or if the step has at
most `min_replicas` readers. Until its shard is ready, it gets *stand-ins*: repeated batches whose
gradients are ignored. All its ranks must do that in the same steps. A rank learns of a failure
alone, though. So it continues with as many stand-ins as it would have had batches, and the step
aborts if the group's other ranks had real batches. After a step that aborted, or in which the group
waited or was catching up, the ranks tell each other which shards are ready.

A group's *slot* is its number among a step's readers, and its *path* is the shards that it may read
in that step. A *batch set* is one batch for each reading rank of a group.
"""

import collections
import logging
import operator
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from everstep.core.batches.read_trial import OUTAGE_MAX_S
from everstep.core.loop.kinds import DRAWS, Start
from everstep.errors import ConfigError
from everstep.replica_groups import formats
from everstep.replica_groups.batch_sources import (
    add_source,
    check_not_replaced,
    find_overlap,
    in_steps,
)
from everstep.replica_groups.data.loader_states import LoaderStates
from everstep.replica_groups.data.open_shard import LoaderState, OpenShard
from everstep.replica_groups.data.shard_queue import ShardQueue
from everstep.replica_groups.data.shard_readers import ShardReaders, Shelf
from everstep.replica_groups.data.shard_tracker import Reading, ShardTracker
from everstep.replica_groups.data.skip_steps import RECENT_STEPS, skip_batches
from everstep.replica_groups.data.skipped import SkippedBatch
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.reductions.header import IS_WAITING, Contribution, Contributions
from everstep.replica_groups.engine.reductions.sample_sources import SkippedData
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.positions import check_position
from everstep.settings.checks import check_count

# The others wait this long for a seek, once. That is about what a step without this group costs.
SEEK_GRACE_S = 1.0
# While no group has a batch, each waits this long for its shard before an attempt. The attempts
# must continue, since groups join, leave and hear of each other only in them.
IDLE_WAIT_S = 5.0
_NO_BATCH = "no replica group has a batch: their shards are being opened, or cannot be read"

log = logging.getLogger("everstep")


class ShardedLoader[Shard]:
    """Yields the batches of a list of shards. Each is trained on once, even if groups fail.

        loader = es.ShardedLoader(manager, files, open_shard)
        for batch in loader:
            ...

    `open_shard(shard)` returns a loader: an iterable over the shard's batches, such as a
    DataLoader. It must always yield the same batches in the same order. Each group takes one shard
    at a time, in the order of the list.

    If a group fails, the next group that needs a shard takes the unfinished one, and continues
    after its last committed batch. A plain DataLoader over a map-style dataset skips straight
    there. A loader with `state_dict` and `load_state_dict` continues from a recent state. Any other
    loader reads the shard again from its beginning, and drops the batches that were already trained
    on. That happens on another thread, and the other groups usually keep training meanwhile.

    A failed read is retried without raising an exception. The job skips only what keeps failing
    while other data can be read: a batch, or else the rest of its shard. If nothing can be read for
    `outage_timeout_s`, the loader raises the error.

    The loop ends in all groups after the same step. Until then, a group that has no shard left gets
    a repeated batch, whose gradients are ignored.

    `batches_per_step` fixes the number of batches in a step, however many groups there are. With
    it, iterate over `steps()`. The position in the data is registered under `name`, as for a
    DistributedSampler. Use a ShardedLoader on the training thread only.

    The ranks of one group read the same shard, and take its batches in turn. If a shard ends with
    fewer batches than there are ranks, those are repeated so that every rank gets one. Tensor
    parallel ranks all take the same batches.
    """

    # A group calls `state_dict()` on its shard's loader every STATE_EVERY batches. Every
    # STATE_EVERY steps, it shares the newest result with the other groups. A group that takes the
    # shard over thus rereads at most STATE_EVERY batches, plus the batches of STATE_EVERY steps.
    # If several ranks take the batches in turn, these numbers are per rank.
    STATE_EVERY = 100

    def __init__(
        self,
        manager: Manager,
        shards: Sequence[Shard],
        open_shard: Callable[[Shard], Iterable[Any]],
        *,
        batches_per_step: int | None = None,
        name: str | None = None,
        outage_timeout_s: float = OUTAGE_MAX_S,
    ) -> None:
        engine = engine_of(manager, "ShardedLoader")
        if not outage_timeout_s >= 0:
            raise ConfigError(f"outage_timeout_s={outage_timeout_s!r} must be 0 or more seconds")
        self._outage_timeout_s = outage_timeout_s
        _check_shards(shards)
        if not callable(open_shard):
            raise ConfigError(
                f"open_shard must be a function of a shard, not a {type(open_shard).__name__}"
            )
        if batches_per_step is not None:
            check_count("batches_per_step", batches_per_step, 1, 1 << 20)
        self._engine = engine
        self._batches_per_step = batches_per_step

        # The next four fields are the job's state, and are equal on every member.
        self._queue = ShardQueue(len(shards))
        # How many batch sets each of the latest steps has committed.
        self._recent_sizes: collections.deque[int] = collections.deque(maxlen=RECENT_STEPS)
        # The id of the job's history. It is kept in order to notice that the job has resumed from a
        # checkpoint, which begins a history with a new id.
        self._history = ""
        self._loader_states = LoaderStates(engine)

        # The member of each slot in the current step.
        self._readers: list[str] = []
        self._slot = 0
        self._slots = 1
        # How many of the current step's batches this rank takes.
        self._local_batches = 1
        # The shards, at most two, that this group may read in the step. The list is empty if no
        # shard is left for this group. Between steps the path is None.
        self._path: list[int] | None = None
        self._shard_readers = ShardReaders(
            Shelf(shards, open_shard),
            self._queue,
            self._loader_states,
            self._place,
            lambda: self.STATE_EVERY,
        )
        # The shards of the path that some rank of this group had not ready when the step began.
        self._held_back: set[int] = set()
        # This rank has needed a batch that was not ready, so the rest of the step has stand-ins.
        self._is_interrupted = False
        # Whether this rank has told the others in its latest reduction that a shard is not ready.
        self._is_waiting = False
        # Whether the latest step has committed, and this group has not waited in it.
        self._was_plain = False
        # Whether no group has had a batch in the latest attempt.
        self._is_job_idle = False
        # The latest step was the first to commit after the job had been idle.
        self._has_outage_ended = False
        # How many shards of the path have ended. So `_path[_ended_shards]` is the shard being read.
        self._ended_shards = 0
        # How many batches this step has drawn from the path's first shard, and from its second.
        # The initial value pretends that one batch was drawn, because a script may compute
        # gradients before it draws any. With [0, 0], `contribution` would have them ignored.
        self._drawn = [1, 0]
        # `_drawn` as it was when gradients were last reduced. A commit covers only these batches.
        self._reduced = [0, 0]
        # How many batches the script has been given since that reduction.
        self._unreduced_batches = 0
        # The most recent batch. A group with nothing to read repeats it, and the gradients are
        # ignored. The list is empty before the first draw, and has one item afterwards.
        self._latest_batch: list[Any] = []

        self._name = add_source(manager, self, name, "loader")
        self._start = Start(DRAWS, sampler=self._name)
        tracker = ShardTracker(
            self._queue, self._shard_readers, self._reading, self._plan_again, self._drop_stand_in
        )
        # Calling this makes the groups exchange their reports of unreadable data.
        self._compare_notes = engine.track_stream(self._name, tracker)
        engine.while_running(lambda: self._shard_readers.stop_threads)

    # ---- for the script

    def __iter__(self) -> Iterator[Any]:
        if self._batches_per_step is not None:
            raise ConfigError(
                "with batches_per_step a step has several batches: iterate over loader.steps()"
            )
        return self._batches()

    def steps(self) -> Iterator[Iterator[Any]]:
        """For each step, yield an iterator over this rank's batches, until the shards end.

        Call `backward()` once for each batch, and do not divide the loss. The last call averages
        the gradients over the step's batches in all groups.
        """
        if self._batches_per_step is not None and self._batches_per_step % self._reading_ranks():
            raise ConfigError(
                f"batches_per_step={self._batches_per_step} must be a multiple of the number of "
                "ranks in a group"
            )
        return in_steps(
            self._engine,
            self._batches(),
            wants_more=lambda number: number < self._local_batches and self._has_more(),
        )

    @property
    def skipped(self) -> list[SkippedBatch]:
        """The batches that the job has skipped, each with its `step`, `shard`, `batch` and `why`."""
        return list(self._queue.skipped)

    def state_dict(self) -> dict[str, object]:
        state = {
            "next": self._queue.next,
            "recent_sizes": list(self._recent_sizes),
            "begun": [[*item] for item in self._queue.begun.items()],
            "readers": [[*item] for item in self._queue.readers.items()],
            "history": self._history,
            "aside": list(self._queue.aside),
            "skipped": [list(each) for each in self._queue.skipped],
            "waiting": sorted(self._queue.waiting),
            "postponed": [[*item] for item in self._queue.postponed.items()],
            "ends": [[*item] for item in self._queue.ends.items()],
            "lost_pieces": list(self._queue.lost_pieces),
            "states": [[shard, *saved] for shard, saved in self._loader_states.by_shard.items()],
        }
        return formats.SHARDED_LOADER.write(state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = formats.SHARDED_LOADER.read(state)
        self._engine.positions.note_loaded()
        self._recent_sizes = collections.deque(state["recent_sizes"], RECENT_STEPS)
        self._queue.next = state["next"]
        self._queue.begun = dict(state["begun"])
        self._queue.readers = dict(state["readers"])
        self._history = state["history"]
        self._queue.aside = list(state["aside"])
        self._queue.skipped = [SkippedBatch(*each) for each in state["skipped"]]
        self._queue.waiting = set(state["waiting"])
        self._queue.postponed = dict(state["postponed"])
        self._queue.ends = dict(state["ends"])
        # The open loaders look into this list.
        self._queue.lost_pieces[:] = state["lost_pieces"]
        self._loader_states.by_shard = {
            shard: LoaderState(*rest) for shard, *rest in state["states"]
        }
        self._was_plain = False
        # A group that rejoins may take the state several times. Its seek continues meanwhile.
        self._plan_again()

    # ---- drawing

    def _batches(self) -> Generator[Any]:
        with self._engine.within(DRAWS):
            yield from self._draws()

    def _draws(self) -> Generator[Any]:
        check_not_replaced(self._engine, self, self._name)
        positions = self._engine.positions
        check_position(positions, self._name, is_used_up=self._queue.has_ended)
        self._engine.declare(Trait.FOLLOWS_JOB)
        # The script may have drawn a batch in an earlier loop, and left that loop by `break`. If it
        # has not begun to train on the batch, rewind, so that this loop draws the batch again.
        if not self._engine.iteration.has_begun_batch:
            self._rewind()
        while True:
            if self._path is None:
                if not self._engine.have_sources_drawn:
                    if self._has_iteration():
                        self._engine.iteration_starts(self._start)
                    # No sampler or loader has drawn a batch since the last step. If the script has
                    # reduced a tensor since then, such as a loss for its log, that has opened a
                    # step. Abort that step, so that the next batch begins a new one.
                    self._engine.end_open_step()
                # Only a commit proves that the queue is up to date. After one, the other groups are
                # not asked, since they may have left.
                if self._queue.has_ended and self._engine.counts.did_last_step_commit:
                    self._engine.loop_runs_out(DRAWS)
                    return
            self._engine.begin_work()
            # Check again: `begin_work` may have loaded the state of a job that has read everything.
            if not self._has_iteration():
                return
            with self._engine.loading():
                if self._path is None:
                    self._plan_step()
                batch = self._draw()
            yield batch

    def _has_iteration(self) -> bool:
        """Return whether the loop continues. A replay of its last iteration gets stand-ins."""
        return not self._queue.has_ended or self._engine.has_step_to_replay(self._start)

    def _plan_step(self) -> None:
        """Work out this group's slot and path, and how many batches this rank takes in the step."""
        self._drop_readers_after_resume()
        # A group that is catching up is not among `members`. It mirrors the last of them, to make
        # as many passes, and `me` is then that member's name instead of its own.
        members, me = self._engine.members()
        readers = self._queue.slots(members)
        # Usually this group is in that list. Exception: it has just been evicted from the job. It
        # then keeps its old slot, and its batches will not count.
        if me in readers:
            self._slot = readers.index(me)
            self._slots = len(readers)
            self._readers = readers
        paths = self._queue.paths(self._slots)
        self._path = paths[self._slot]
        self._drawn = [0, 0]
        self._ended_shards = 0
        self._local_batches = 1 if self._path else 0
        self._is_interrupted = False
        if self._batches_per_step is not None and self._path:
            self._local_batches = self._share_of(self._batches_per_step, paths)
        self._held_back = set()
        if self._was_plain:
            # This group has trained normally in the last step, so its ranks exchange nothing.
            if self._shard_readers.by_shard.keys() - self._path:
                self._shard_readers.keep(self._path)
        elif me == str(self._engine.member()):
            self._shard_readers.keep(self._path)
            self._hold_back_unready(self._path)
        else:
            self._plan_as_learner(members)

    def _plan_as_learner(self, members: Sequence[str]) -> None:
        """While catching up, draw one stand-in for each batch of the member this group mirrors.

        Meanwhile, seek in the shard that this group will probably get as a full member.
        """
        self._is_interrupted = True
        me = str(self._engine.member())
        readers = self._queue.slots([*members, me])
        first = self._queue.paths(len(readers))[readers.index(me)][:1]
        self._shard_readers.keep(first)
        for shard in first:
            if self._queue.begun.get(shard) and shard not in self._shard_readers.by_shard:
                self._shard_readers.begin(shard)

    def _hold_back_unready(self, path: list[int]) -> None:
        """Give the first shard some time, and agree with the other ranks on what is not ready."""
        readers = self._shard_readers
        if path:
            self._await_shard(path[0])
        readers.raise_if_hopeless(self._outage_timeout_s, is_job_idle=self._is_job_idle)
        unready = [shard for shard, reader in readers.by_shard.items() if reader.opened is None]
        gathered = self._engine.gather_in_group(msgspec.json.encode(unready))
        self._held_back = {shard for each in gathered for shard in msgspec.json.decode(each)}

    def _await_shard(self, shard: int) -> OpenShard | None:
        """Begin to open the shard if need be, and return it if it is ready in time."""
        reader = self._shard_readers.by_shard.get(shard)
        timeout_s = IDLE_WAIT_S if self._is_job_idle or self._has_outage_ended else 0.0
        # Opening may take long, and the other groups must not take that for a hang.
        with self._engine.section("loader"):
            if reader is None:
                reader = self._shard_readers.begin(shard)
                timeout_s = SEEK_GRACE_S
            # When a job resumes, all groups seek. It then continues as if it had never stopped.
            is_resuming = not self._queue.readers and not self._is_job_idle
            if is_resuming or self._slots <= self._engine.settings().min_replicas:
                reader.wait_for_attempt()
            return reader.wait(timeout_s)

    def _share_of(self, batches_per_step: int, paths: Sequence[Sequence[int]]) -> int:
        """Return how many of the step's batches this rank takes. Its group must have a path.

        The groups that have a path get batch sets in turn. With 5 sets and two such groups, the
        first group gets 3 sets, and the second gets 2. A group that has waited for its shard in the
        last step gets none, unless all have.
        """
        busy_slots = [slot for slot, path in enumerate(paths) if path]
        if self._queue.waiting:
            waiting = self._queue.waiting
            busy_slots = [it for it in busy_slots if self._readers[it] not in waiting] or busy_slots
            if self._slot not in busy_slots:
                return 0
        batch_sets = batches_per_step // self._reading_ranks()
        first_own_set = busy_slots.index(self._slot)
        own_sets = range(first_own_set, batch_sets, len(busy_slots))
        return len(own_sets)

    def _drop_readers_after_resume(self) -> None:
        """Free all shards if the job has resumed from a checkpoint, whose readers are gone."""
        history = self._engine.history()
        if history != self._history:
            self._history = history
            # `readers` says which member holds which shard.
            self._queue.readers = {}

    def _draw(self) -> Any:
        """Return the path's next batch.

        If this group has none ready, return a stand-in. That is the most recent batch, or a filler
        if the group has never had a batch.
        """
        assert self._path is not None
        self._unreduced_batches += 1
        if self._local_batches and self._has_more() and not self._is_interrupted:
            opened = self._shard_readers.by_shard[self._path[self._ended_shards]].opened
            assert opened is not None
            self._latest_batch = [opened.take()]
            self._drawn[self._ended_shards] += 1
            return self._latest_batch[0]
        if self._local_batches and self._ended_shards < len(self._path):
            self._interrupt()
        if not self._latest_batch:
            with self._engine.section("loader"):
                self._latest_batch = [self._shard_readers.filler_batch()]
        return self._latest_batch[0]

    def _has_more(self) -> bool:
        """Return whether the step may have another batch. Move on to the second shard as needed."""
        assert self._path is not None
        while self._ended_shards < len(self._path) and not self._is_interrupted:
            shard = self._path[self._ended_shards]
            if shard in self._held_back:
                return False
            opened = self._shard_readers.opened(shard) or self._await_shard(shard)
            if opened is None:
                self._interrupt()
            elif opened.has_batch:
                return True
            elif opened.failure is not None:
                self._shard_readers.by_shard[shard].try_again()
                self._interrupt()
            else:
                self._ended_shards += 1
        return self._is_interrupted

    def _interrupt(self) -> None:
        """Undo the unreduced draws, since a stand-in's gradients will be added to theirs."""
        self._is_interrupted = True
        self._drawn = [*self._reduced]
        self._ended_shards = 1 if self._reduced[1] else 0

    @property
    def is_idle(self) -> bool:
        """Whether this group has stand-ins in this step, so that its gradients do not count."""
        return self._is_interrupted or not any(self._drawn)

    def _place(self) -> tuple[int, int]:
        """Return this rank's number and how many ranks take a shard's batches in turn."""
        # With `share_batches`, all ranks take the same batches, so each reads as if it were alone.
        return (0, 1) if self._engine.modules.share_batches else self._engine.group_place()

    def _reading_ranks(self) -> int:
        _, ranks = self._place()
        return ranks

    # ---- what the ShardTracker calls

    def _reading(self) -> Reading:
        path = self._path or []
        return Reading(
            readers=[] if self._path is None else self._readers,
            ranks=self._reading_ranks(),
            drawn=dict(zip(path, self._drawn, strict=False)),
            reduced=dict(zip(path, self._reduced, strict=False)),
            is_waiting=self._is_waiting,
        )

    def _plan_again(self) -> None:
        self._rewind()
        self._shard_readers.drop_outdated()

    def _drop_stand_in(self) -> None:
        self._latest_batch = []

    # ---- what the engine calls: the protocol `Samples` in engine/reductions/sample_sources.py

    @property
    def has_drawn(self) -> bool:
        return self._path is not None

    def contribution(self) -> Contribution:
        """Return what this rank has drawn for the current step, which all members will learn.

        The result is sent with a reduction, so this also marks the batches drawn so far as reduced.

        `weight` is how many batches are summed in this rank's gradients. With a weight of 0, the
        gradients do not count. `further` is the number of batches from the path's second shard.
        """
        self._unreduced_batches = 0
        if self._path is None:
            # Nothing was drawn for this step. That is usual when two optimizers train on one batch:
            # the first optimizer's step commits the batch, and the second's step draws none.
            # The second step's gradients count only if the first step's did. `is_idle` still
            # describes the first step.
            return Contribution(weight=0 if self.is_idle else 1)
        self._reduced = [*self._drawn]
        draws = sum(self._drawn)
        ended = self._ended_shards
        has_weight = draws > 0 and not self._is_interrupted
        self._is_waiting = self._is_interrupted
        if ended < len(self._path) and not self._is_interrupted:
            shard = self._path[ended]
            # The most recent draw may have emptied its shard, and `_ended_shards` may not show that
            # yet. So ask the shard.
            if shard in self._held_back:
                self._is_waiting = True
            elif draws and (opened := self._shard_readers.opened(shard)) and opened.has_ended:
                ended += 1
        return Contribution(
            slot=self._slot,
            slots=self._slots,
            draws=draws,
            # `steps()` counts the step's batches in `batches_handed_out`. A plain loop over the
            # loader leaves that count at 0, and gets the weight 1.
            weight=max(1, self._engine.step_so_far.batches_handed_out) if has_weight else 0,
            batch_size=IS_WAITING if self._is_waiting else 0,
            ended=ended,
            further=self._drawn[1],
        )

    @staticmethod
    def check(contributions: Contributions) -> str:
        """Return why the members' batches may overlap, or ""."""
        return find_overlap(contributions)

    def objection_to(self, contributions: Contributions) -> str:
        """Return why the step must not commit: the members' batches may overlap, or are none."""
        # One group's objection is enough, so a group with a batch need not look.
        is_in_use = self._path is not None or not self._engine.has_several_sources
        if self._is_waiting and is_in_use and not any(it.weight for it in contributions.values()):
            self._is_job_idle = True
            return _NO_BATCH
        return find_overlap(contributions)

    def before_vote(self) -> None:
        """Every STATE_EVERY steps, share the loader's state, for whoever takes this shard over."""
        self._loader_states.forget_gathered()
        if self._engine.current_step() % self.STATE_EVERY == 0:
            self._loader_states.gather(self._state_to_share())

    def _state_to_share(self) -> tuple[int, LoaderState] | None:
        """Return this group's newest loader state, together with its shard's index, or None.

        A shard is read ahead, so its state may be from beyond the batches that this step commits.
        Such a state is not shared, since a group that loaded it would skip untrained batches.
        """
        reduced_by_shard = list(zip(self._path or [], self._reduced, strict=False))
        # Try the path's second shard first, since its state is the newer one.
        for shard, reduced in reversed(reduced_by_shard):
            opened = self._shard_readers.opened(shard)
            if opened is None or opened.state is None:
                continue
            committed_after_step = opened.committed + reduced
            if opened.state.batches <= committed_after_step:
                return shard, opened.state
        return None

    def step_decided(self, decision: StepResult) -> None:
        # An aborted step has no contributions, so nothing is committed below. In a committed step,
        # `slots` is 0 for a member that has not drawn from this loader.
        drawing = {
            str(member): contribution
            for member, contribution in decision.contributions.items()
            if contribution.slots
        }
        if not decision.committed:
            # The groups that have waited may be the only ones with a batch by now.
            self._queue.waiting = set()
        self._was_plain = decision.committed and not decision.ran_along and not self._is_waiting
        self._has_outage_ended = decision.committed and self._is_job_idle
        if self._has_outage_ended:
            # Another group can read again. It would train alone until this group's next retry.
            for reader in self._shard_readers.by_shard.values():
                reader.end_pause()
        if decision.committed:
            self._is_job_idle = False
            self._recent_sizes.append(sum(map(operator.attrgetter("draws"), drawing.values())))
        # Update the queue for all members that have drawn, even if this group is not among them.
        if drawing:
            self._drop_readers_after_resume()
            self._queue.commit(drawing)
            self._loader_states.commit(shards_in_progress=self._queue.begun)
            for shard, reduced in zip(self._path or [], self._reduced, strict=False):
                if reduced:
                    self._shard_readers.by_shard[shard].commit(reduced)
            if self._queue.waiting:
                # Have the groups exchange their reports of unreadable data in the next step.
                self._compare_notes()
        # A script may draw batches after its last backward pass, to train on them in the next step.
        prefetched = self._unreduced_batches if decision.committed else 0
        self._rewind()
        if prefetched:
            self._count_for_next_step(prefetched)

    # This skips the data of `steps` steps for a rollback. Its name is public.
    def leave_out(self, steps: int, *, at_step: int) -> SkippedData:  # noqa: ARG002
        ranks = self._reading_ranks()
        # Release 0.3.0 has saved no sizes, so those of a plain loop stand in.
        usual_size = (self._batches_per_step or 0) // ranks or len(self._queue.readers)
        sizes = self._recent_sizes or [usual_size]
        return skip_batches(self._queue, self._shard_readers.shelf.loader, steps, sizes, ranks)

    def _count_for_next_step(self, prefetched: int) -> None:
        """Make the batches that the script has drawn ahead count for the next step, if possible.

        `_rewind` has forgotten these batches, so this plans the next step and draws them again.
        """
        held_by_script = self._latest_batch
        self._plan_step()
        for _ in range(prefetched):
            self._draw()
        # Check that the script holds the batch that was just drawn again. `is` can tell, since an
        # open shard keeps its uncommitted batches, and returns the same objects.
        if self._latest_batch[0] is not held_by_script[0]:
            # This group's path or its number of batches has changed, so the loop above has drawn
            # other batches than the script holds. Undo those draws.
            self._rewind()

    def _rewind(self) -> None:
        """Forget what was drawn and is not committed, so that it is drawn again."""
        for reader in self._shard_readers.by_shard.values():
            if reader.opened is not None:
                reader.opened.rewind()
        self._path = None
        self._reduced = [0, 0]
        self._unreduced_batches = 0


def _check_shards(shards: Any) -> None:
    """Raise ConfigError unless the shards are a sequence, and not a path or a pattern."""
    remedy = (
        'give a list, such as sorted(glob.glob("data-*.tar")) or '
        '[f"data-{n:03}.tar" for n in range(100)]'
    )
    if not hasattr(shards, "__len__") or not hasattr(shards, "__getitem__"):
        raise ConfigError(f"shards is a {type(shards).__name__}: {remedy}")
    if not len(shards):
        raise ConfigError("the list of shards is empty")
    if isinstance(shards, str):
        mistake = f"shards is a string, so each character is a shard: {remedy}"
        # A script may really call its shards "abc".
        if any(sign in shards for sign in "./*{,"):
            raise ConfigError(mistake)
        log.warning(mistake)

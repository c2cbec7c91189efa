"""Batches from data that streams: a list of shards, each read by one replica group at a time, whoever comes or dies."""

import functools
import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Generic, TypeVar

import msgspec
import torch
import xxhash

from everstep.collectives.process_group import ReduceOp
from everstep.engine.evaluation import indices_of, like
from everstep.engine.header import Contribution, bytes_of
from everstep.engine.journal import TensorReduction
from everstep.engine.stepper import StepResult
from everstep.errors import ConfigError
from everstep.recovery import Arrival, Snapshot
from everstep.settings.config import check_count
from everstep.train import formats
from everstep.train.manager import Manager, engine_of
from everstep.train.sampler import find_overlap, in_steps, slots_of

_LENGTH_BYTES = 8

log = logging.getLogger("everstep")

Shard = TypeVar("Shard")


class ShardedLoader(Generic[Shard]):
    """Batches of a list of shards. Each batch of a committed step counts once, whoever comes or dies.

        loader = es.ShardedLoader(manager, files, open_shard)
        for batch in loader:
            ...

    `open_shard(shard)` returns what iterates over the batches of one of `shards`, a DataLoader say: always the same
    ones, in the same order. Groups take shards in the order of the list, one at a time each. The shard of a group that
    died is the next that anybody takes, and goes on after its last committed batch. If the loader has `state_dict` and
    `load_state_dict`, few batches are read again for that; otherwise all before it are.

    The loop ends on all groups after the same step. Until then a group that has no shard left gets batches that do not
    count.

    With `batches_per_step` all groups' batches of a step are so many, however many groups there are: iterate over
    `steps()`. Joiners and checkpoints take the position over. All of it belongs to the training thread.

    The ranks of one group read the same shard, and take its batches in turn; tensor parallel ones take all the same.
    Where a shard's last batches are too few for all ranks, some of them have the same one.
    """

    # batches of a shard, and steps: a group that takes a shard over reads no more than both again
    STATE_EVERY = 100

    def __init__(
        self,
        manager: Manager,
        shards: Sequence[Shard],
        open_shard: Callable[[Shard], Iterable[Any]],
        *,
        batches_per_step: int | None = None,
    ) -> None:
        engine = engine_of(manager, "ShardedLoader")
        if not len(shards):
            raise ConfigError("the list of shards is empty")
        if not callable(open_shard):
            raise ConfigError(
                f"open_shard must be a function of a shard, not a {type(open_shard).__name__}"
            )
        if batches_per_step is not None:
            check_count("batches_per_step", batches_per_step, 1, 1 << 20)
        self._engine = engine
        self._shards = shards
        self._open_shard = open_shard
        self._batches_per_step = batches_per_step
        self._queue = ShardQueue(len(shards))
        self._history = ""  # in which its readers read
        # of shards' loaders: after how many batches, and what
        self._states: dict[int, tuple[int, bytes]] = {}
        self._open: dict[int, _OpenShard] = {}
        self._slot, self._slots, self._share = 0, 1, 1
        self._path: list[int] | None = None  # the shards that it may read in the step at hand
        self._drawn = [1, 0]  # of each of them
        self._reduced = [0, 0]  # of these, what had come to a backward pass of all members
        self._held = 0  # batches that the script was given since then
        self._ended = 0  # of the shards
        self._latest: list[Any] = []  # the last batch, for when there is none
        self._exchange: torch.Tensor | None = None
        engine.set_samples(self)
        manager.register_state_dict_fn("loader", self.load_state_dict, self.state_dict)

    # ---- for the script

    def __iter__(self) -> Iterator[Any]:
        if self._batches_per_step is not None:
            raise ConfigError(
                "with batches_per_step a step has several batches: iterate over loader.steps()"
            )
        return self._batches()

    def steps(self) -> Iterator[Iterator[Any]]:
        """For each step until the shards end, an iterator over this group's batches: `backward()` once for each.

        The last one's averages the gradients over all batches of the step, whoever had them: do not divide the loss.
        """
        if self._batches_per_step is not None and self._batches_per_step % self._place()[1]:
            raise ConfigError(
                f"batches_per_step={self._batches_per_step} must be a multiple of a group's ranks"
            )
        return in_steps(
            self._engine, self._batches(), lambda number: number < self._share and self._has_more()
        )

    def state_dict(self) -> dict[str, object]:
        state = {
            "next": self._queue.next,
            "begun": [[*item] for item in self._queue.begun.items()],
            "readers": [[*item] for item in self._queue.readers.items()],
            "history": self._history,
            "states": [[shard, *state] for shard, state in self._states.items()],
        }
        return formats.SHARDED_LOADER.write(state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = formats.SHARDED_LOADER.read(state)
        self._queue.next = state["next"]
        self._queue.begun = dict(state["begun"])
        self._queue.readers = dict(state["readers"])
        self._history = state["history"]
        self._states = {shard: (batches, content) for shard, batches, content in state["states"]}
        self._path, self._open = None, {}

    # ---- drawing

    def _batches(self) -> Generator[Any, None, None]:
        # the script has left the last loop with one that it did not train on
        if not self._engine.has_begun_batch:
            self._give_back()
        while True:
            if self._path is None:
                self._engine.skip_open_step()  # reductions of the script's own, after the last one
                if self._engine.ends_loop(self._queue.has_ended):
                    return
            self._engine.start_step()
            if self._queue.has_ended:
                return
            if self._path is None:
                self._begin()
            with self._engine.loading():
                batch = self._draw()
            yield batch

    def _begin(self) -> None:
        """A step."""
        self._forget_the_dead()
        members, me = self._engine.members()
        slots = slots_of([*self._queue.readers], members)
        # else it was left out a moment ago: what it draws now belongs to a step that it has no part in
        if me in slots:
            self._slot, self._slots = slots.index(me), len(slots)
        paths = self._queue.paths(self._slots)
        self._path, self._drawn, self._ended = paths[self._slot], [0, 0], 0
        self._share = 1 if self._path else 0
        if self._batches_per_step is not None and self._path:
            busy = [slot for slot, path in enumerate(paths) if path]
            each = self._batches_per_step // self._place()[1]
            self._share = len(range(busy.index(self._slot), each, len(busy)))
        self._open = {shard: it for shard, it in self._open.items() if shard in self._path}

    def _forget_the_dead(self) -> None:
        """Where a job goes on from a checkpoint, nobody reads yet."""
        history = self._engine.lineage().partition(":")[0]
        if history != self._history:
            self._history, self._queue.readers = history, {}

    def _draw(self) -> Any:
        self._held += 1
        if self._share and self._has_more():
            assert self._path is not None
            self._latest = [self._opened(self._path[self._ended]).take()]
            self._drawn[self._ended] += 1
        elif not self._latest:
            self._latest = [self._any_batch()]
        return self._latest[0]

    def _has_more(self) -> bool:
        """In this step; goes on to the second shard where the first has ended."""
        assert self._path is not None
        while self._ended < len(self._path) and self._opened(self._path[self._ended]).has_ended:
            self._ended += 1
        return self._ended < len(self._path)

    def _opened(self, shard: int) -> "_OpenShard":
        begins_at = self._queue.begun.get(shard, 0)
        found = self._open.get(shard)
        if found is None or found.committed != begins_at:
            with self._engine.section("loader"):  # the others wait, and may have to for long
                open_ = functools.partial(self._open_shard, self._shards[shard])
                found = self._open[shard] = _OpenShard(
                    open_,
                    begins_at,
                    self._states.get(shard),
                    place=self._place(),
                    state_every=self.STATE_EVERY,
                )
        return found

    def _any_batch(self) -> Any:
        """For a group that has none, and has had none: it takes part in the step with gradients that do not count."""
        for shard in self._shards:
            for batch in self._open_shard(shard):
                return batch
        raise ConfigError("no shard holds a batch")

    def _place(self) -> tuple[int, int]:
        return (0, 1) if self._engine.modules.share_batches else self._engine.group_place()

    # ---- what the engine calls

    def contribution(self) -> Contribution:
        self._held = 0
        if self._path is None:  # a second optimizer's step, on the last batch
            return Contribution(weight=min(sum(self._drawn), 1))
        self._reduced = [*self._drawn]
        draws, ended = sum(self._drawn), self._ended
        if ended < len(self._path) and (draws or self._share):
            ended += self._opened(self._path[ended]).has_ended
        return Contribution(
            slot=self._slot,
            slots=self._slots,
            draws=draws,
            weight=max(1, self._engine.step_so_far.accumulated) if draws else 0,
            ended=ended,
            further=self._drawn[1],
        )

    check = staticmethod(find_overlap)

    def before_vote(self) -> None:
        """Every so often each tells the others the state of its loader: they go on from there if it dies."""
        self._exchange = None
        if self._engine.current_step() % self.STATE_EVERY:
            return
        own = self._own_state()
        sizes = torch.tensor([len(own), self._slots], device="cpu")
        self._reduce(sizes, ReduceOp.MAX)
        width, slots = sizes.tolist()
        if width:
            self._exchange = torch.zeros(
                slots, _LENGTH_BYTES + width, dtype=torch.uint8, device="cpu"
            )
            row = len(own).to_bytes(_LENGTH_BYTES, "little") + own
            self._exchange[self._slot, : len(row)] = torch.frombuffer(
                bytearray(row), dtype=torch.uint8
            )
            self._reduce(self._exchange, ReduceOp.SUM)

    def _own_state(self) -> bytes:
        for shard, drawn in reversed([*zip(self._path or [], self._reduced, strict=False)]):
            found = self._open.get(shard)
            if (
                found is not None
                and found.state is not None
                and found.state[0] <= found.committed + drawn
            ):
                return pack([shard, *found.state])
        return b""

    def _reduce(self, tensor: torch.Tensor, op: ReduceOp) -> None:
        self._engine.reduce(TensorReduction(tensor, op, is_average=False))
        self._engine.complete_reductions()

    def step_decided(self, decision: StepResult) -> None:
        drawing = {str(member): c for member, c in decision.contributions.items() if c.slots}
        if drawing:  # whether or not this group did
            self._forget_the_dead()
            self._queue.commit(drawing)
            self._take_states()
            for shard, drawn in zip(self._path or [], self._reduced, strict=False):
                if drawn:
                    self._open[shard].commit(drawn)
        held, latest = self._held if decision.committed else 0, self._latest
        self._give_back()
        if held:  # they belong to the next step, if they are this group's all the same
            self._begin()
            for _ in range(held):
                self._draw()
            if self._latest[0] is not latest[0]:
                self._give_back()

    def _give_back(self) -> None:
        """What was drawn in this step and does not count."""
        for shard in self._open.values():
            shard.give_back()
        self._path, self._reduced, self._held = None, [0, 0], 0

    def _take_states(self) -> None:
        for row in [] if self._exchange is None else self._exchange:
            content = bytes_of(row)
            size = int.from_bytes(content[:_LENGTH_BYTES], "little")
            if size:
                shard, batches, state = unpack(content[_LENGTH_BYTES : _LENGTH_BYTES + size])
                self._states[shard] = batches, state
        self._states = {
            shard: state for shard, state in self._states.items() if shard in self._queue.begun
        }


class ShardQueue:
    """Which member reads which shard, and how much of each is committed: a function of the committed steps alone.

    Shards are read in their order. A member keeps its shard until that ends. The shard of a member that died is the
    next that anybody begins. `readers`: who made the last committed step, in the order of their slots, and the shard of
    each (-1: none).
    """

    def __init__(self, shards: int) -> None:
        self.shards = shards
        self.next = 0  # those before it were begun
        # and have not ended: how many batches of each are committed
        self.begun: dict[int, int] = {}
        self.readers: dict[str, int] = {}

    @property
    def has_ended(self) -> bool:
        return self.next >= self.shards and not self.begun

    def paths(self, slots: int) -> list[list[int]]:
        """For each slot its shard, and the one that it goes on with if that ends within the step; both may be missing.

        Slots are the last step's readers, then who is new (`slots_of`).
        """
        held = [*self.readers.values(), *[-1] * (slots - len(self.readers))]
        free = sorted(self.begun.keys() - set(held))
        free += range(self.next, min(self.shards, self.next + 2 * slots))
        waiting = iter(free)
        own = [shard if shard >= 0 else next(waiting, -1) for shard in held]
        return [[shard for shard in (first, next(waiting, -1)) if shard >= 0] for first in own]

    def commit(self, readings: Mapping[str, Contribution]) -> None:
        """What each member has read in a step, of one shard or two."""
        paths = self.paths(max(reading.slots for reading in readings.values()))
        self.readers = {}
        for reader, reading in readings.items():
            path, drawn = paths[reading.slot], (reading.draws - reading.further, reading.further)
            for shard, batches in zip(path[: reading.ended + 1], drawn, strict=False):
                self._begin(shard)
                self.begun[shard] += batches
            for shard in path[: reading.ended]:
                del self.begun[shard]
            self.readers[reader] = next(iter(path[reading.ended :]), -1)

    def _begin(self, shard: int) -> None:
        """Others between may belong to members that died before they had read any of it."""
        for number in range(self.next, shard + 1):
            self.begun[number] = 0
        self.next = max(self.next, shard + 1)


class _OpenShard:
    """Reads one batch ahead, so as to know the last one. What an aborted step has taken it gives again."""

    def __init__(
        self,
        open_: Callable[[], Any],
        begins_at: int,
        state: tuple[int, bytes] | None,
        *,
        place: tuple[int, int],
        state_every: int,
    ) -> None:
        """`state`: of its loader, after so many batches. `place`: this rank takes one in turn of so many."""
        self.committed = begins_at
        self.state: tuple[int, bytes] | None = None
        self._rank, self._ranks = place
        self._state_every = state_every
        self._loader = loader = open_()
        self._is_stateful = hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")
        self._read = 0
        self._buffer: list[Any] = []  # that are read and not committed
        self._taken = 0  # of them, in the step at hand
        if state is not None and self._is_stateful:
            read, content = state
            of_loader, next_ = unpack(content)
            loader.load_state_dict(of_loader)
            batches = iter(loader)
            first = list(itertools.islice(batches, self._ranks))
            if _digest(first) == next_:
                self.state, self._read = state, read
                self._batches: Iterator[Any] = itertools.chain(first, batches)
                self._go_to(begins_at)
                return
            log.warning(
                "a loader did not go on where its state was taken, and is read again from its beginning"
            )
            self._loader = loader = open_()
        indices = indices_of(loader)
        if indices is not None:  # it can begin anywhere, and leave out what is the other ranks'
            steps = [
                indices[i : i + self._ranks]
                for i in range(begins_at * self._ranks, len(indices), self._ranks)
            ]
            loader = like(loader, [step[self._rank % len(step)] for step in steps])
            self._read, self._rank, self._ranks = begins_at, 0, 1
        self._batches = iter(loader)
        self._go_to(begins_at)

    def _go_to(self, begins_at: int) -> None:
        while self._read < begins_at and self._read_on():
            self._buffer.clear()
        self._read_on()

    @property
    def has_ended(self) -> bool:
        return self._taken == len(self._buffer)

    def take(self) -> Any:
        self._taken += 1
        if self.has_ended:
            self._read_on()
        return self._buffer[self._taken - 1]

    def commit(self, batches: int) -> None:
        """The oldest that were taken and not committed."""
        self.committed += batches
        self._taken -= batches
        del self._buffer[:batches]

    def give_back(self) -> None:
        """What was taken and not committed will be taken again."""
        self._taken = 0

    def _read_on(self) -> bool:
        # After the first one as well, so that errors show at once.
        is_due = self._read == 1 or (self._read > 0 and self._read % self._state_every == 0)
        is_due = (
            is_due and self._is_stateful and (self.state is None or self.state[0] != self._read)
        )
        of_loader = self._loader.state_dict() if is_due else None
        batches = list(itertools.islice(self._batches, self._ranks))
        if is_due:
            self.state = self._read, pack([of_loader, _digest(batches)])
        if not batches:
            self._batches = iter(())  # not every loader's iterator can be asked again
            return False
        # too few for all ranks: some of them twice
        self._buffer.append(batches[self._rank % len(batches)])
        self._read += 1
        return True


def _digest(batches: list[Any]) -> int:
    """Tells batches apart. Some loaders go on elsewhere than where their state was taken: `datasets` with a shuffle."""
    try:
        return xxhash.xxh3_64_intdigest(pack(batches))
    except ConfigError:  # they hold objects of the script's own
        return 0


def pack(state: object) -> bytes:
    """The state of a loader, for other members to keep. Made of what live state may hold; else raises ConfigError."""
    snapshot = Snapshot.lend({"loader": state})
    payload = b"".join(
        piece for index in range(snapshot.chunk_count) for piece in snapshot.chunk(index)
    )
    return msgspec.msgpack.encode((snapshot.manifest_bytes, payload))


def unpack(content: bytes) -> Any:
    manifest, payload = msgspec.msgpack.decode(content)
    arrival, at = Arrival(), 0
    arrival.begin(manifest)
    for index in range(arrival.chunk_count):
        for piece in arrival.chunk(index):
            piece[:] = payload[at : at + len(piece)]
            at += len(piece)
        arrival.verified(index)
    return arrival.state()["loader"]

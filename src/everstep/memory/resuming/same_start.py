"""Gives each start of a training the seed of its first one (monitor/start_seed.py).

A restart gets that seed from its agent. The next job learns it only from the checkpoint, when its
setup has run. If that has made other values with another seed, the workers start once more.
"""

import contextlib
import os
import sys
from typing import NoReturn

import msgspec

from everstep.core.memory.messages import KeepSeed
from everstep.core.memory.plan import ResumePlan
from everstep.exit_codes import ExitCode
from everstep.memory.errors import failing_with_peers
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers
from everstep.memory.options import Options
from everstep.memory.resuming.setup_values import checksum_of, find_values, is_data
from everstep.monitor.start_seed import SEED
from everstep.running_function import RUNNING
from everstep.state.objects import Objects

NAMED_MAX = 5

_OTHER_VALUES = (
    "the setup has made other values than at the last start, with the same script and arguments: {}. "
    "A resume does not restore them. If they are random, seed their generator, as in "
    "random.Random(0). If they may differ, name their variables in `ignore=`"
)


class StartRecord(msgspec.Struct, frozen=True):
    """How one rank's training has begun. This is a stored format."""

    seed: int
    # This has a checksum of each value that the setup has made, and the loop leaves as it is.
    values: dict[str, int]


class _Summary(msgspec.Struct, frozen=True):
    """What the ranks have found."""

    # These are -1 if the workers have no seed, and if the checkpoint has none.
    own_seed: int = -1
    saved_seed: int = -1
    # A restart would not change the workers' seed.
    is_fixed: bool = False
    has_drawn: bool = False
    has_other_values: bool = False
    # These are one rank's names of the larger ones.
    names: tuple[str, ...] = ()

    def merge(self, other: _Summary) -> _Summary:
        return _Summary(
            *(max(getattr(self, it), getattr(other, it)) for it in self.__struct_fields__)
        )


class SameStart:
    """One rank's part in that. All ranks call `compare` and `settle` together."""

    def __init__(self, agent: AgentClient, peers: Peers, options: Options) -> None:
        self._agent = agent
        self._peers = peers
        self._ignored = options.ignore
        self._summary = _Summary()
        self._values: dict[str, int] = {}
        self._has_saved = False

    @property
    def has_other_draws(self) -> bool:
        """Whether the setup may have drawn from another seed, which a restart would replace."""
        summary = self._summary
        return summary.has_drawn and summary.own_seed != self._seed and not summary.is_fixed

    @property
    def has_other_values(self) -> bool:
        return self._summary.has_other_values

    @property
    def _seed(self) -> int:
        """The training's seed, or -1 if the workers have none."""
        summary = self._summary
        return summary.saved_seed if summary.saved_seed >= 0 else summary.own_seed

    def compare(self, objects: Objects, saved: StartRecord | None, *, is_resuming: bool) -> None:
        """Call this when the loop begins, before it loads anything."""
        SEED.end(is_resuming=is_resuming)
        found = {} if SEED.value is None else find_values(objects)
        self._values = {name: checksum_of(it) for name, it in found.items() if self._counts(name)}
        before = saved.values if saved else {}
        other = [name for name, it in self._values.items() if before.get(name, it) != it]
        own = _Summary(
            own_seed=-1 if SEED.value is None else SEED.value,
            saved_seed=saved.seed if saved else -1,
            # Workers with a kept seed never start again, so two stages cannot take turns.
            is_fixed=SEED.value is None or SEED.is_kept or bool(RUNNING),
            has_drawn=SEED.has_drawn,
            has_other_values=bool(other),
            names=tuple(name for name in other if is_data(found[name]))[:NAMED_MAX],
        )
        with failing_with_peers():
            self._summary = self._peers.all_reduce(own, _Summary.merge)

    def _counts(self, name: str) -> bool:
        prefixes = tuple(it + sign for it in self._ignored for sign in ".[")
        return not f"{name}.".startswith(prefixes)

    def settle(self, plan: ResumePlan | None) -> None:
        """Have the agents keep the training's seed. This process ends if the plan starts again."""
        if SEED.value is None:
            return
        starts_again = plan is not None and plan.starts_again
        if self._peers.local_rank == 0:
            self._agent.tell(KeepSeed(self._seed, starts_again))
        if starts_again:
            self._exit()
        names = self._summary.names
        if plan is not None and plan.warns_of_other_values and names and self._peers.rank == 0:
            self._agent.warn(_OTHER_VALUES.format(", ".join(names)))

    def _exit(self) -> NoReturn:
        # All agents must know that nothing has failed before any rank exits.
        with contextlib.suppress(OSError):
            self._peers.barrier()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        # After an exception, the script's `finally` could save its untrained model.
        os._exit(ExitCode.DRAINED)

    def record(self, objects: Objects) -> StartRecord | None:
        """Return the record for a save."""
        if SEED.value is None:
            return None
        if not self._has_saved:
            self._has_saved = True
            # What the first steps or the resume have changed is state, such as an EMA.
            for name, value in find_values(objects).items():
                if name in self._values and self._values[name] != checksum_of(value):
                    del self._values[name]
        return StartRecord(self._seed, self._values)

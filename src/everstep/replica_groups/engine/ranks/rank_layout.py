"""Decides whether the ranks of a replica group hold copies of a wrapped module, or parts of it.

Copies are given the weights of rank 0. Pipeline stages and hand-made shards can look like copies,
and a wrong guess would overwrite their weights. So the wrapper's argument `ranks="copies"` or
`ranks="parts"` decides. Without that argument, the first row that matches decides:

    one rank in the group                                   nothing to decide
    DTensors, FSDP or torch's DDP in the module             parts: torch averages within the group
    parameters that torch's DDP is told to ignore           unclear: they may differ on purpose
    other names or shapes on another rank                   parts
    `--replica-groups auto`                                 copies, and a warning says so
    no init_process_group() before the first forward pass   copies: parts need a process group
    else                                                    unclear

An unclear module is treated as parts. If its weights turn out to differ between the ranks, the
script may be training a separate model on each rank by mistake, and is refused. A script that only
registers its modules gets a warning instead, since it has no argument `ranks`.
"""

import atexit
import dataclasses
import enum
import logging
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist
import xxhash

from everstep.errors import ConfigError, JobRefused
from everstep.logs import write_line
from everstep.monitor import agent_notes
from everstep.replica_groups.collectives.store import MEMBERS_MAX
from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.divergence.weight_digest import digest_of_all
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.ranks.copies import Copies
from everstep.replica_groups.engine.ranks.inner_parallelism import (
    has_parameters_of_each_rank,
    spans_ranks,
)
from everstep.replica_groups.engine.ranks.restart_as_groups import start_again_as_groups
from everstep.replica_groups.engine.reductions.module_buffers import buffers_of
from everstep.replica_groups.engine.state.registry import Registry
from everstep.settings.worker_environment import Grouping, grouping

# The ranks compare the unclear modules when this process has committed these numbers of steps.
# Once is not enough: equal seeds and a learning rate that starts at 0 hide a difference at first.
COMPARE_AFTER_STEPS = (1, 2, 3, 10, 100)

_MAY_BE_SEVERAL_MODELS = (
    "the {size} ranks of this replica group have different weights in {names}, and Everstep does "
    "not average across them, since the script has its own process group. If each rank holds the "
    'whole model, {size} models are trained: write ranks="copies" in '
    "es.DistributedDataParallel(manager, model, ...), or start the job with --replica-groups "
    'auto. If the ranks hold stages or shards, write ranks="parts"'
)
_TAKEN_FOR_COPIES = (
    "%r has the same names and shapes on all %d ranks of this replica group, so they train one "
    'model. If they hold stages or shards, write ranks="parts" in es.DistributedDataParallel'
)

log = logging.getLogger("everstep")


class Replication(enum.Enum):
    """What each rank of a replica group holds of a module."""

    COPIES = "copies"
    PARTS = "parts"
    UNCLEAR = "unclear"


@dataclasses.dataclass
class _Held:
    """A trained module, and what is known about how the ranks hold it."""

    module: torch.nn.Module
    # What this rank can tell by itself, from the argument `ranks` or the module's type, or None.
    declared: Replication | None
    # Copies begin with the buffers of rank 0, unless the script has said otherwise.
    shares_buffers: bool = True
    # The final answer, which may take a comparison with the other ranks. It is None until then.
    replication: Replication | None = None

    @property
    def looks_like_copies(self) -> bool:
        """Whether the module counts as a copy, provided that all ranks have the same shapes."""
        known = self.replication or self.declared
        if known is not None:
            return known is Replication.COPIES
        # AUTOMATIC means that the agent has chosen the groups, as with `--replica-groups auto`.
        # And a script without a process group cannot hold parts, since parts must communicate.
        return grouping() is Grouping.AUTOMATIC or not dist.is_initialized()


class RankLayout:
    """Records for each trained module whether the group's ranks hold copies or parts of it.

    All ranks of the group make the same calls.
    """

    def __init__(
        self, registry: Registry, comparison: Comparison, is_catching_up: Callable[[], bool]
    ) -> None:
        self._is_catching_up = is_catching_up
        self._registry = registry
        self._comparison = comparison
        self._held: dict[str, _Held] = {}
        # Whether the script has handed a module to a wrapper, or to DiLoCo.
        self.has_wrapped_modules = False
        # This makes the ranks' copies equal, and checks that they stay so. It is None if the group
        # has one rank, or if the Manager is not running.
        self._copies: Copies | None = None
        self._is_placed_by_launcher = False
        # This is True as long as `_compare_unclear` may still find separate models.
        self._must_compare_unclear = False
        self._commits = 0

    def start(self, group_peers: GroupPeers | None, *, is_placed_by_launcher: bool) -> None:
        """Forget earlier decisions, since the Manager starts.

        `group_peers` is the connection to the group's other ranks, or None if there are none.
        `is_placed_by_launcher` is True if the script leaves it to `everstep run` how the workers
        form groups: it has passed no lighthouse, group id or group size to its Manager.
        """
        self._is_placed_by_launcher = is_placed_by_launcher
        self._copies = None if group_peers is None else Copies(group_peers, self._comparison)
        # `group_peers.gather` goes through a store, which serves MEMBERS_MAX ranks at most.
        self._must_compare_unclear = group_peers is not None and group_peers.size <= MEMBERS_MAX
        self._commits = 0
        for held in self._held.values():
            held.replication = None

    def end(self) -> None:
        self._copies = None

    def add(
        self, name: str, module: torch.nn.Module, ranks: str | None, *, shares_buffers: bool = True
    ) -> None:
        """Note a module that is being wrapped. Raises ConfigError if `ranks` cannot be right.

        If possible, this decides at once, and makes copies equal as torch's DDP does. That matters
        if the script's next line copies the weights, for a target network or a moving average.
        """
        held = self._held[name] = _Held(
            module, _declared_replication(ranks, module), shares_buffers
        )
        self.has_wrapped_modules = True
        # With nothing declared and no automatic groups, it is too early to decide: the script may
        # yet call init_process_group().
        if held.declared is not None or grouping() is Grouping.AUTOMATIC:
            self._decide_once(name)

    def copies_of(self, name: str) -> Copies | None:
        """Return the Copies object if the ranks hold copies of this module, and else None.

        The first call for a module decides what the ranks hold.
        """
        self._decide_once(name)
        return self._copies if self._held[name].replication is Replication.COPIES else None

    def begin_training(self, name: str) -> Copies | None:
        """Make copies equal again, and return `copies_of(name)`. Call this before the first pass.

        The script may have loaded other weights, e.g. from a checkpoint, after wrapping the module.
        """
        held = self._held[name]
        if self._copies is not None and held.replication is Replication.COPIES:
            self._make_equal(held, self._copies)
        return self.copies_of(name)

    def copies_of_all(self) -> Copies | None:
        """Return the Copies object if the ranks hold copies of every module, and else None."""
        if self._copies is None:
            return None
        self._add_registered()
        if not self._held or not all(held.looks_like_copies for held in self._held.values()):
            return None
        decided = [self.copies_of(name) for name in self._held]
        return self._copies if all(decided) else None

    def may_hold_copies(self) -> bool:
        """Return whether some module looks like a copy. This neither decides nor asks a rank."""
        if self._copies is None:
            return False
        registered = (
            _Held(module, _declared_replication(None, module))
            for module in self._registry.modules.values()
        )
        return any(held.looks_like_copies for held in self._held.values() or registered)

    @property
    def has_copies(self) -> bool:
        """Whether the ranks have been found to hold copies of some module."""
        return any(held.replication is Replication.COPIES for held in self._held.values())

    @property
    def are_copies_assumed(self) -> bool:
        """Whether a module counts as a copy, though neither `ranks` nor `auto` has asked for it."""
        return grouping() is not Grouping.AUTOMATIC and any(
            held.replication is Replication.COPIES and held.declared is None
            for held in self._held.values()
        )

    def ask_for_groups(self) -> None:
        """Ask the agent to restart the workers as replica groups, unless they may hold parts.

        By default the agent starts all workers as one torch.distributed world, since the model may
        be sharded over all of them. Workers that hold copies can run as separate replica groups
        instead, and the job then survives the death of some of them (restart_as_groups.py).

        If the agent restarts the workers, this call does not return. The call does nothing if:

        - the workers are replica groups already, or the script chooses its group by itself;
        - a module is known to be held in parts;
        - the script has called init_process_group(), and so may hold parts.
        """
        has_parts = any(held.declared is Replication.PARTS for held in self._held.values())
        if self._is_placed_by_launcher and not has_parts and not dist.is_initialized():
            start_again_as_groups()

    def state_replaced(self) -> None:
        """Note that the weights have come from a checkpoint or from another group."""
        if self._copies is not None:
            self._copies.state_replaced()

    @property
    def comparisons(self) -> list[Comparison]:
        """The comparison between this group's ranks, if it has several. It covers only copies."""
        return [] if self._copies is None else [self._copies.comparison]

    def step_committed(self, step: int) -> None:
        """Compare the ranks' weights. Raises ReplicasDiffer where copies differ."""
        if self._copies is None:
            return
        self._commits += 1
        if self.has_copies:
            self._copies.compare(step)
        if self._must_compare_unclear and self._commits in COMPARE_AFTER_STEPS:
            self._compare_unclear(self._copies.group_peers)

    def _add_registered(self) -> None:
        """If the script has wrapped no module, add the modules that it has registered instead.

        Such a script averages its gradients or weights by itself, with `manager.allreduce`.
        """
        if not self._held:
            for name, module in self._registry.modules.items():
                self._held[name] = _Held(module, _declared_replication(None, module))

    def _decide_once(self, name: str) -> None:
        held = self._held[name]
        if self._copies is not None and held.replication is None:
            held.replication = self._decide(name, held, self._copies)

    def _decide(self, name: str, held: _Held, copies: Copies) -> Replication:
        """Decide what the ranks hold of this module, and make copies equal.

        To compare their shapes, the ranks wait for each other. That would deadlock a pipeline,
        whose stage 1 gets here only after stage 0 has run its forward pass. So the ranks compare
        their shapes only if the module looks like a copy.
        """
        if not held.looks_like_copies:
            return held.declared or Replication.UNCLEAR
        # Copies can run as separate replica groups, so the agent may restart the workers here.
        self.ask_for_groups()
        group_peers = copies.group_peers
        shapes = group_peers.gather(_digest_of_shapes([held.module]))
        odd_rank = next((rank for rank, digest in enumerate(shapes) if digest != shapes[0]), None)
        if odd_rank is not None and held.declared is None:
            return Replication.PARTS
        if odd_rank is not None:
            raise ConfigError(
                f"ranks='copies', but {name!r} has different names or shapes on rank {odd_rank} "
                "than on rank 0: build it the same way on all ranks, or write ranks='parts'"
            )
        if held.declared is None and grouping() is Grouping.AUTOMATIC and group_peers.rank == 0:
            log.warning(_TAKEN_FOR_COPIES, name, group_peers.size)
        copies.add(name, held.module)
        self._make_equal(held, copies)
        return Replication.COPIES

    def _make_equal(self, held: _Held, copies: Copies) -> None:
        """Give all ranks the weights of rank 0, and its buffers if those are shared.

        If the weights differed, rank 0's optimizer state is broadcast too. The ranks may have
        loaded different checkpoints, and then their momentum differs as well.
        """
        if held.shares_buffers:
            copies.share([place.tensor() for place in buffers_of(held.module)])
        if self._is_catching_up():
            # Each rank is fetching the job's weights. Rank 0's would overwrite what has arrived.
            return
        if copies.make_equal(held.module):
            copies.share(self._registry.optimizer_state(held.module))

    def _compare_unclear(self, group_peers: GroupPeers) -> None:
        """Raise JobRefused if unclear modules have equal shapes on all ranks, but other weights.

        Every rank must call this, even one without an unclear module. Another rank may have one,
        and waits for the answers of all.
        """
        self._add_registered()
        unclear = {
            name: held.module
            for name, held in self._held.items()
            if (held.replication or held.declared) in (None, Replication.UNCLEAR)
        }
        shapes = _digest_of_shapes(unclear.values())
        weights = digest_of_all(
            weight for module in unclear.values() for weight in module.parameters()
        )
        answers = group_peers.gather(shapes + weights.to_bytes(8, "little"))
        are_shapes_equal = all(answer.startswith(shapes) for answer in answers)
        if not unclear or not are_shapes_equal:
            # No later comparison is needed. Different shapes prove that the ranks hold parts.
            self._must_compare_unclear = False
            return
        do_weights_differ = len(set(answers)) > 1
        if do_weights_differ:
            self._must_compare_unclear = False
            names = ", ".join(map(repr, unclear))
            text = _MAY_BE_SEVERAL_MODELS.format(size=group_peers.size, names=names)
            if self.has_wrapped_modules:
                raise JobRefused(text)
            _warn_now_and_at_end(text, group_peers.rank)


def _declared_replication(ranks: str | None, module: torch.nn.Module) -> Replication | None:
    """Return the replication that follows from `ranks` or from the module itself, or None.

    Raises ConfigError if `ranks` is unknown, or contradicts the module.
    """
    if ranks not in (None, "copies", "parts"):
        raise ConfigError(
            f"ranks={ranks!r} is unknown; use 'copies' where each rank of a replica group holds "
            "the whole module, or 'parts' for stages and shards"
        )
    if ranks == "parts":
        return Replication.PARTS
    if spans_ranks(module):
        replication = Replication.PARTS
        why = "DTensors, FSDP or torch's DDP in it"
    elif has_parameters_of_each_rank(module):
        replication = Replication.UNCLEAR
        why = "parameters that torch's DDP is told to ignore"
    else:
        return None if ranks is None else Replication.COPIES
    if ranks == "copies":
        raise ConfigError(
            f"ranks='copies', but this module has {why}: remove the argument, or wrap a plain "
            "module"
        )
    return replication


def _warn_now_and_at_end(text: str, rank: int) -> None:
    """Log the warning now, and again when the job ends: a line in the first steps scrolls away."""
    # The agent prints this text when all workers have ended. If it cannot, rank 0 does so at exit.
    is_left_with_agent = agent_notes.leave_last_line(text)
    if rank == 0:
        log.warning("%s", text)
        if not is_left_with_agent:
            atexit.register(write_line, logging.WARNING, text)


def _digest_of_shapes(modules: Iterable[torch.nn.Module]) -> bytes:
    """Return a digest of the parameters' names, shapes and dtypes."""
    described = [
        (name, tuple(parameter.shape), parameter.dtype)
        for module in modules
        for name, parameter in module.named_parameters()
    ]
    return xxhash.xxh3_64_digest(repr(described).encode())

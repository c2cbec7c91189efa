"""Groups that train alone for many steps and then average: LocalSGD and DiLoCo.

LocalSGD is by Stich, 2018. DiLoCo is by Douillard et al., 2023 (arXiv 2311.08105). Their streaming
variant of 2025 (arXiv 2501.18512) averages fragments of the model while training continues.

Each average counts as one step of the job. Every group has two sets of weights: the *local* ones,
which it trains, and the *agreed* ones from the last average. Their difference is the outer
optimizer's gradient, and diloco_fragment.py averages it.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.ddp import DistributedDataParallel
from everstep.replica_groups.diloco_finite import FiniteWeights
from everstep.replica_groups.diloco_fragment import Fragment, Weight
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.member.group_peers import GroupPeers
from everstep.replica_groups.engine.ranks.copied_gradients import CopiedGradients
from everstep.replica_groups.engine.reductions.buckets import make_buckets
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.engine.state.registry import Part
from everstep.replica_groups.gradients.reducer import BeforeForward
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.optim.registered_optimizer import register_optimizer
from everstep.replica_groups.optimizer import Optimizer
from everstep.settings.checks import check_count

Parameters = list[torch.nn.Parameter]


def nesterov(parameters: Parameters) -> torch.optim.Optimizer:
    """Return the outer optimizer that the DiLoCo paper recommends."""
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


class DiLoCo:
    """Lets each group train alone, and combines the groups' weights every `sync_every` steps.

    Call its `step()` in place of the optimizer's:

        diloco = es.DiLoCo(manager, net, adamw, sync_every=500)
        for x, y in sampler.batches(loader):
            adamw.zero_grad()
            loss_of(net(x), y).backward()
            diloco.step()

    Besides its own weights, each group keeps the *agreed* weights, which are equal in all groups.
    An average updates the agreed weights, and every group then continues from them.

    - `outer_optimizer`: a function that takes the agreed weights, and returns their optimizer.
      Their gradient is the agreed weights minus a group's own, averaged over the groups.
    - `fragments`: the number of parts that the model is split into, or a list of modules that are
      the parts. They are averaged in turn, one every `sync_every / fragments` steps.
    - `delay`: how many steps a group keeps training while a part is averaged in the background.
    - `alpha`: after an average, a group continues from `alpha * own + (1 - alpha) * agreed`.
    - `should_quantize`: send 8 bits for each weight, with a scale for each block of 256.
    - `ranks`: as for DistributedDataParallel. Ranks that hold copies average their gradients within
      the group in `step()`.

    A group whose weights are not finite is excluded from the average, and takes the others'
    weights.

    Pass torch's own module and optimizer, without Everstep's wrappers. Each group keeps its own
    buffers. A joining group fetches all state from one group, including the schedulers of both
    optimizers. Use it on the training thread only.
    """

    def __init__(
        self,
        manager: Manager,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        sync_every: int,
        outer_optimizer: Callable[[Parameters], torch.optim.Optimizer] = nesterov,
        fragments: int | Sequence[torch.nn.Module] = 1,
        delay: int = 0,
        alpha: float = 0.0,
        should_quantize: bool = False,
        name: str = "diloco",
        ranks: str | None = None,
    ) -> None:
        engine = engine_of(manager, type(self).__name__)
        check_count("sync_every", sync_every, 1, 1 << 30)
        count = fragments if isinstance(fragments, int) else len(fragments)
        check_count("fragments", count, 1, sync_every)
        if sync_every % count:
            raise ConfigError(f"sync_every={sync_every} is not a multiple of fragments={count}")
        # The number of inner steps (steps of `optimizer`) between two averages.
        self.interval = sync_every // count
        check_count("delay", delay, 0, self.interval - 1)
        if not 0.0 <= alpha < 1.0:
            raise ConfigError(f"alpha={alpha} must be at least 0 and less than 1")
        if should_quantize not in (True, False):
            raise ConfigError(f"should_quantize={should_quantize!r} must be True or False")
        if isinstance(module, DistributedDataParallel) or isinstance(optimizer, Optimizer):
            raise ConfigError(
                "Everstep's own wrappers average in every step: pass torch's module and optimizer"
            )
        engine.add_module(name, module, ranks)
        # Each group has its own weights between two averages, so `join="run_along"` cannot work.
        engine.declare(Trait.CANNOT_CATCH_UP)
        self._engine = engine
        self._name = name
        self._optimizer = optimizer
        self._has_looked_for_copies = False
        self._delay = delay
        self._alpha = alpha
        # The number of inner steps since the last average.
        self.inner_steps = 0
        # The number of inner steps that this process has made in all.
        self._updates = 0
        # Until the first inner step, the script may load other weights into the module. So
        # `_init_agreed` copies the module's weights into the agreed ones while this flag is True.
        self._is_before_first_step = True
        self._local = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._agreed = torch.nn.ParameterList(
            parameter.detach().clone() for parameter in self._local
        )
        # The local weights change with each inner step, so an emergency save writes the agreed
        # ones.
        engine.add_rollback(name, lambda: zip(self._local, self._agreed, strict=True))
        self._local_buckets = make_buckets(self._local)
        self.outer_optimizer = outer_optimizer([*self._agreed])
        self._fragments = [
            Fragment(weights, should_quantize=should_quantize)
            for weights in _split(self._local, [*self._agreed], fragments)
        ]
        weights = [Weight(*pair) for pair in zip(self._local, self._agreed, strict=True)]
        self._finite = FiniteWeights(engine, module, optimizer, weights)
        # The first forward pass joins the job, and fetches the job's state.
        start_step_hook = BeforeForward(weakref.ref(engine), self._before_forward, module)
        module.register_forward_pre_hook(start_step_hook, prepend=True)
        # The groups' local weights are meant to differ.
        local = Part(
            f"{name}.model", module.state_dict, module.load_state_dict, module, is_compared=False
        )
        engine.register(local, loads_at_once=True)
        register_optimizer(
            engine, f"{name}.inner", optimizer, updates=lambda: self._updates, is_compared=False
        )
        manager.register_state_dict_fn(f"{name}.agreed", self._load_agreed, self._save_agreed)
        manager.register(f"{name}.outer", self.outer_optimizer)

    def step(self) -> StepResult | None:
        """Step the optimizer. Return the result of the average if one was due, and otherwise None.

        An average that does not commit changes nothing. The group continues from its own weights,
        so its progress goes into the next average.
        """
        self.begin_step()
        self._optimizer.step()
        return self.note_step()

    def begin_step(self) -> None:
        """Do what `step` does before the optimizer's step."""
        # The forward hook has usually made this call, but not if the script runs only submodules.
        self._before_forward()
        self._init_agreed()
        self._is_before_first_step = False
        group_peers = self._group_peers_with_copies()
        if group_peers is None:
            return
        # Average the gradients among this group's ranks only, so `reduce` does nothing. Each
        # bucket's buffer is freed before the next one is filled.
        for bucket in self._local_buckets:
            gradients = CopiedGradients(group_peers, reduce=lambda _: None)
            gradients.add(bucket)
            gradients.flush_last_bucket()
            gradients.gather()

    def _group_peers_with_copies(self) -> GroupPeers | None:
        """Return the group's ranks if there are several, and each holds a copy of the module."""
        copies = self._engine.copies_of(self._name)
        return None if copies is None else copies.group_peers

    def _before_forward(self) -> None:
        """Begin the job's step, unless it is under way. That step lasts until the next average.

        On the first call, also make the copies within this group equal.
        """
        if self._engine.has_ended:
            return
        self._engine.begin_work()
        if self._has_looked_for_copies:
            return
        self._has_looked_for_copies = True
        self._finite.keep_buffers()
        copies = self._engine.begin_training(self._name)
        if copies is not None:
            # Each rank of this group holds a copy of the module. All take rank 0's agreed weights.
            copies.share([*self._agreed])

    def note_step(self) -> StepResult | None:
        """Do what `step` does after the optimizer's step."""
        self.inner_steps += 1
        self._updates += 1
        # The job's step is the number of committed averages. So the fragments take turns, and a
        # fragment whose average has aborted is averaged again next time.
        fragment = self._fragments[self._engine.current_step() % len(self._fragments)]
        # With an interval of 100 and a delay of 5, the average begins after inner step 95. It runs
        # in the background, and is applied after inner step 100.
        is_send_due = self.inner_steps == self.interval - self._delay
        if is_send_due:
            self._finite.before_sending()
            fragment.send(self._engine, self._group_peers_with_copies(), trains_on=self._delay > 0)
        # An average in 8 bits has two halves, and each gets half of the delay.
        if self.inner_steps == self.interval - self._delay // 2:
            self._engine.issue_deferred()
        if self.inner_steps < self.interval:
            return None
        self.inner_steps = 0
        # The groups vote on whether this average commits.
        decision = self._engine.decide()
        if decision.committed:
            fragment.apply(self.outer_optimizer, self._alpha)
        fragment.discard()
        if self._delay:
            # The steps since `send` may have produced NaN, which no checkpoint or joiner must get.
            self._finite.fall_back_if_spoilt()
        self._finite.average_decided(decision)
        return decision

    def _init_agreed(self) -> None:
        """Copy the module's weights into the agreed weights, unless a step has been made."""
        if self._is_before_first_step:
            with torch.no_grad():
                # Each is copied by itself, since torch's copy of a whole list refuses DTensors.
                for agreed, local in zip(self._agreed, self._local, strict=True):
                    agreed.copy_(local)

    def _save_agreed(self) -> dict[str, object]:
        self._init_agreed()
        return self._agreed.state_dict()

    def _load_agreed(self, state: dict[str, Any]) -> None:
        self.inner_steps = 0
        self._is_before_first_step = False
        self._agreed.load_state_dict(state)


class LocalSGD(DiLoCo):
    """Like DiLoCo, but every `sync_every` steps all groups take the plain mean of their weights."""

    def __init__(
        self,
        manager: Manager,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        sync_every: int,
        should_quantize: bool = False,
        name: str = "local_sgd",
        ranks: str | None = None,
    ) -> None:
        super().__init__(
            manager,
            module,
            optimizer,
            sync_every=sync_every,
            outer_optimizer=plain_average,
            should_quantize=should_quantize,
            name=name,
            ranks=ranks,
        )


def plain_average(parameters: Parameters) -> torch.optim.Optimizer:
    """Return an outer optimizer whose step sets the agreed weights to the groups' average."""
    # The gradient is `agreed - average`, so a step of size 1 gives `agreed - (agreed - average)`.
    return torch.optim.SGD(parameters, lr=1.0)


def _split(
    local: Parameters, agreed: Parameters, fragments: int | Sequence[torch.nn.Module]
) -> list[list[Weight]]:
    """Return the weights of each fragment.

    Raises ConfigError if a fragment would be empty, or a parameter would be in none.
    """
    if isinstance(fragments, int):
        count = fragments
        fragment_numbers = _assign_by_size(local, count)
    else:
        count = len(fragments)
        fragment_numbers = _assign_by_module(local, fragments)
    parts: list[list[Weight]] = [[] for _ in range(count)]
    for local_parameter, agreed_parameter, number in zip(
        local, agreed, fragment_numbers, strict=True
    ):
        parts[number].append(Weight(local_parameter, agreed_parameter))
    if not all(parts):
        raise ConfigError(
            f"the model cannot be split into {count} fragments that each have a parameter to "
            "train: use fewer"
        )
    return parts


def _assign_by_size(parameters: Parameters, count: int) -> list[int]:
    """Return each parameter's fragment number. The fragments are contiguous and of similar size."""
    total = max(1, sum(parameter.numel() for parameter in parameters))
    elements_before = 0
    fragment_numbers = []
    for parameter in parameters:
        # Think of all elements in one row, cut into `count` equal ranges. A parameter goes to the
        # range in which its middle lies. An empty one at the row's end goes to the last range.
        middle = elements_before + parameter.numel() / 2
        fragment_numbers.append(min(int(middle * count / total), count - 1))
        elements_before += parameter.numel()
    return fragment_numbers


def _assign_by_module(parameters: Parameters, modules: Sequence[torch.nn.Module]) -> list[int]:
    """Return for each parameter the number of the module that has it."""
    number_of = {
        id(parameter): number
        for number, module in enumerate(modules)
        for parameter in module.parameters()
    }
    if any(id(parameter) not in number_of for parameter in parameters):
        raise ConfigError(
            "a parameter that is trained belongs to none of the fragments, so it would never be "
            "averaged: add its module to `fragments`"
        )
    return [number_of[id(parameter)] for parameter in parameters]

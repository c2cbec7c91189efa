"""Groups that train alone for many steps and then average: LocalSGD, DiLoCo, and DiLoCo in fragments (streaming).

LocalSGD is of Stich, 2018. DiLoCo is of Douillard et al., 2023 (arXiv 2311.08105); in fragments, while training goes
on, of 2025 (arXiv 2501.18512).

A step of the job is one such average. Every group keeps the last weights that all agreed on, beside those it trains.
How far it has come from there is the outer optimizer's gradient, and is averaged as any gradient.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from everstep.collectives.torch_private import copy_each
from everstep.engine.buckets import Bucket, GradientReduction, make_buckets
from everstep.engine.copied_gradients import CopiedGradients
from everstep.engine.engine import Engine
from everstep.engine.stepper import StepResult
from everstep.errors import ConfigError
from everstep.settings.config import check_count
from everstep.train.ddp import BeforeForward, DistributedDataParallel
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer import Optimizer
from everstep.train.optimizer_state import load_exactly

Parameters = list[torch.nn.Parameter]


def nesterov(parameters: Parameters) -> torch.optim.Optimizer:
    """The paper's."""
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


class DiLoCo:
    """`step()` in place of the optimizer's: every `sync_every` steps the groups agree on weights again.

        diloco = es.DiLoCo(manager, net, adamw, sync_every=500)
        for x, y in sampler.batches(loader):
            adamw.zero_grad()
            loss_of(net(x), y).backward()
            diloco.step()

    - `outer_optimizer` makes the optimizer that steps from the weights agreed on, with the averaged way of all groups.
    - `fragments`: so many parts of the model take turns, one every `sync_every / fragments` steps. Or name the modules.
    - `delay`: a part travels while so many steps more are made; then the group goes on with
      `alpha` * its own weights + (1 - `alpha`) * those agreed on.
    - `ranks`: as for DistributedDataParallel. Ranks that hold copies average their gradients within
      the group in `step()`.

    Takes torch's own module and optimizer. Buffers stay each group's own. Joiners recover everything from one group.
    All on one thread.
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
        name: str = "diloco",
        ranks: str | None = None,
    ) -> None:
        engine = engine_of(manager, type(self).__name__)
        check_count("sync_every", sync_every, 1, 1 << 30)
        count = fragments if isinstance(fragments, int) else len(fragments)
        check_count("fragments", count, 1, sync_every)
        if sync_every % count:
            raise ConfigError(f"sync_every={sync_every} is no multiple of fragments={count}")
        self.interval = sync_every // count  # inner steps from one average to the next
        check_count("delay", delay, 0, self.interval - 1)
        if not 0.0 <= alpha < 1.0:
            raise ConfigError(f"alpha={alpha} is not within 0 and 1")
        if isinstance(module, DistributedDataParallel) or isinstance(optimizer, Optimizer):
            raise ConfigError(
                "Everstep's own wrappers average in every step: pass torch's module and optimizer"
            )
        engine.holdings.add(name, module, ranks)
        self._engine = engine
        self._name = name
        self._optimizer = optimizer
        self._has_begun = False
        self._within_group: CopiedGradients | None = None
        self._delay = delay
        self._alpha = alpha
        self.made = 0  # inner steps since the last average
        self._is_new = True  # the script may still load a model
        self._own = [parameter for parameter in module.parameters() if parameter.requires_grad]
        self._agreed = torch.nn.ParameterList(parameter.detach().clone() for parameter in self._own)
        self._own_buckets = make_buckets(self._own)
        self.outer_optimizer = outer_optimizer([*self._agreed])
        self._fragments = [
            _Fragment(*pairs) for pairs in _split(self._own, [*self._agreed], fragments)
        ]
        module.register_forward_pre_hook(
            BeforeForward(weakref.ref(engine), self._before_forward, module), prepend=True
        )  # joins, recovers
        # By functions, so that only the weights agreed on are compared between groups.
        manager.register_state_dict_fn(
            f"{name}.model", module.load_state_dict, lambda: module.state_dict()
        )
        manager.register_state_dict_fn(
            f"{name}.inner",
            lambda state: load_exactly(optimizer, state),
            lambda: optimizer.state_dict(),
        )
        manager.register_state_dict_fn(f"{name}.agreed", self._load_agreed, self._save_agreed)
        manager.register(f"{name}.outer", self.outer_optimizer)

    def step(self) -> StepResult | None:
        """Step the optimizer; returns what became of the average where one was due, else None.

        One that did not commit changes nothing: the group goes on from its own weights, and the next one includes them.
        """
        self.begin_step()
        self._optimizer.step()
        return self.note_step()

    def begin_step(self) -> None:
        """What `step` does before the optimizer's."""
        self._before_forward()
        self._agree_at_first()
        self._is_new = False
        if self._within_group is not None:
            for bucket in self._own_buckets:
                self._within_group.add(bucket)
            self._within_group.send_last()
            self._within_group.gather()

    def _before_forward(self) -> None:
        self._engine.start_step()
        if self._has_begun:
            return
        self._has_begun = True
        copies = self._engine.holdings.begin_training(self._name)
        if copies is not None:
            copies.share([*self._agreed])
            self._within_group = CopiedGradients(copies.siblings, reduce=lambda _: None)

    def note_step(self) -> StepResult | None:
        """What `step` does after the optimizer's, for those who step that themselves."""
        self.made += 1
        fragment = self._fragments[self._engine.current_step() % len(self._fragments)]
        if self.made == self.interval - self._delay:
            fragment.send(self._engine)
        if self.made < self.interval:
            return None
        self.made = 0
        decision = self._engine.decide()
        if decision.committed:
            self.outer_optimizer.step()
            fragment.take_over(self._alpha)
        self.outer_optimizer.zero_grad()
        return decision

    def _agree_at_first(self) -> None:
        """On the weights with which training begins."""
        if self._is_new:
            with torch.no_grad():
                copy_each([*self._agreed], self._own)

    def _save_agreed(self) -> dict[str, object]:
        self._agree_at_first()
        return self._agreed.state_dict()

    def _load_agreed(self, state: dict[str, Any]) -> None:
        self.made, self._is_new = 0, False
        self._agreed.load_state_dict(state)


class LocalSGD(DiLoCo):
    """DiLoCo whose groups simply take over the average of their weights every `sync_every` steps."""

    def __init__(
        self,
        manager: Manager,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        sync_every: int,
        name: str = "local_sgd",
        ranks: str | None = None,
    ) -> None:
        super().__init__(
            manager,
            module,
            optimizer,
            sync_every=sync_every,
            outer_optimizer=whole_way,
            name=name,
            ranks=ranks,
        )


def whole_way(parameters: Parameters) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=1.0)


class _Fragment:
    """Parameters that are averaged together: the group's own, and those agreed on."""

    def __init__(self, own: Parameters, agreed: Parameters) -> None:
        self._own = own
        self._agreed = agreed
        self._buckets: list[Bucket] = make_buckets(agreed)

    def send(self, engine: Engine) -> None:
        """Begin to average how far each group has come."""
        with torch.no_grad():
            for own, agreed in zip(self._own, self._agreed, strict=True):
                agreed.grad = agreed - own
        for bucket in self._buckets:
            engine.reduce(GradientReduction(bucket))

    def take_over(self, alpha: float) -> None:
        with torch.no_grad():
            for own, agreed in zip(self._own, self._agreed, strict=True):
                own.copy_(agreed if alpha == 0.0 else own * alpha + agreed * (1.0 - alpha))


def _split(
    own: Parameters, agreed: Parameters, fragments: int | Sequence[torch.nn.Module]
) -> Sequence[tuple[Parameters, Parameters]]:
    """As the modules have them, or neighbouring layers together, in parts of about the same size.

    ConfigError where a part would be empty, or a parameter in none.
    """
    if isinstance(fragments, int):
        total, before, places = sum(parameter.numel() for parameter in own), 0, []
        for each in own:
            places.append(int((before + each.numel() / 2) * fragments / total))
            before += each.numel()
    else:
        place_of = {
            id(each): place for place, part in enumerate(fragments) for each in part.parameters()
        }
        places = [place_of.get(id(each), -1) for each in own]
        if -1 in places:
            raise ConfigError(
                "a parameter that is trained belongs to none of the fragments: it would differ for ever"
            )
    count = fragments if isinstance(fragments, int) else len(fragments)
    parts: list[tuple[Parameters, Parameters]] = [([], []) for _ in range(count)]
    for each, its_agreed, place in zip(own, agreed, places, strict=True):
        parts[place][0].append(each)
        parts[place][1].append(its_agreed)
    if not all(part[0] for part in parts):
        raise ConfigError(
            f"the model has no {count} fragments with something to train in each: use fewer"
        )
    return parts

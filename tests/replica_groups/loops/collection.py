"""Training loops as people write them. Each works under torch's DDP as it stands."""

import copy
import io
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, get_state_dict
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

from tests.replica_groups.loops.strategy import Loop, Strategy

LOOPS: dict[str, Loop] = {}
# of those whose sums come in another order; the others are equal to the bit
TOLERANCE: dict[str, float] = {}


def loop(function: Loop) -> Loop:
    LOOPS[function.__name__] = function
    return function


def within(tolerance: float) -> Callable[[Loop], Loop]:
    def note(function: Loop) -> Loop:
        TOLERANCE[function.__name__] = tolerance
        return loop(function)

    return note


def net(width: int = 8) -> torch.nn.Sequential:
    return torch.nn.Sequential(
        torch.nn.Linear(4, width), torch.nn.Tanh(), torch.nn.Linear(width, 3)
    )


def sgd(module: torch.nn.Module, lr: float = 0.1) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=lr, momentum=0.9)


def train(
    strategy: Strategy,
    module: torch.nn.Module,
    optimizer: torch.optim.Optimizer | None = None,
    **ddp: Any,
) -> None:
    """The loop of most tutorials."""
    model, wrapped = strategy.wrap(module, **ddp), strategy.optimize(optimizer or sgd(module))
    for x in strategy.batches(6, 4):
        wrapped.zero_grad()
        model(x).float().square().mean().backward()
        wrapped.step()


# ---- the order of things


@loop
def the_loop_of_most_tutorials(strategy: Strategy) -> None:
    train(strategy, net())


@loop
def gradients_are_zeroed_after_the_step(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@loop
def gradients_are_zeroed_between_forward_and_backward(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        loss = model(x).square().mean()
        optimizer.zero_grad(set_to_none=False)
        loss.backward()
        optimizer.step()


@loop
def the_step_takes_a_closure(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):

        def closure(x: torch.Tensor = x) -> torch.Tensor:
            optimizer.zero_grad()
            loss: torch.Tensor = model(x).square().mean()
            loss.backward()  # type: ignore[no-untyped-call]
            return loss

        optimizer.step(closure)


@loop
def evaluation_after_each_step(strategy: Strategy) -> None:
    module = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 3)
    )
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        model.eval()
        with torch.no_grad():
            model(x)
        model.train()


@loop
def torchs_ddp_inside(strategy: Strategy) -> None:
    """As Lightning and accelerate make it by themselves wherever LOCAL_RANK is set."""
    of_this_process, _ = torch.distributed.new_subgroups(group_size=1)  # type: ignore[no-untyped-call]
    train(strategy, torch.nn.parallel.DistributedDataParallel(net(), process_group=of_this_process))


# ---- several backward passes in a step


@loop
def accumulation_without_no_sync(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        for part in x.chunk(3):
            (model(part).square().mean() / 3).backward()
        optimizer.step()


@within(1e-6)
def accumulation_with_no_sync(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        first, second = x.chunk(2)
        with model.no_sync():
            model(first).square().mean().backward()
        model(second).square().mean().backward()
        optimizer.step()


@loop
def batch_norm_with_several_passes(strategy: Strategy) -> None:
    module = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 3)
    )
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(8, 4):
        optimizer.zero_grad()
        for part in x.chunk(2):
            (model(part).square().mean() / 2).backward()
        optimizer.step()


# ---- activation checkpointing


class Checkpointed(torch.nn.Module):
    """`order`: which layer each checkpoint runs."""

    def __init__(self, order: Sequence[int], *, use_reentrant: bool) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(3))
        self._order = order
        self._use_reentrant = use_reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x.requires_grad_()
        for index in self._order:
            x = torch.tanh(checkpoint(self.layers[index], x, use_reentrant=self._use_reentrant))
        return x


@loop
def reentrant_checkpoints(strategy: Strategy) -> None:
    train(strategy, Checkpointed([0, 1, 2], use_reentrant=True))


@loop
def checkpoints(strategy: Strategy) -> None:
    train(strategy, Checkpointed([0, 1, 2], use_reentrant=False))


@within(1e-6)
def a_layer_in_several_checkpoints(strategy: Strategy) -> None:
    train(strategy, Checkpointed([0, 1, 2, 0], use_reentrant=False))


@within(1e-6)
def a_layer_in_several_reentrant_checkpoints(strategy: Strategy) -> None:
    train(strategy, Checkpointed([0, 1, 2, 0, 1], use_reentrant=True), static_graph=True)


# ---- several optimizers


@loop
def a_gan(strategy: Strategy) -> None:
    maker = torch.nn.Sequential(
        torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2)
    )
    critic = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
    make, score = strategy.wrap(maker), strategy.wrap(critic)
    of_maker = strategy.optimize(torch.optim.Adam(maker.parameters(), lr=0.01))
    of_critic = strategy.optimize(torch.optim.Adam(critic.parameters(), lr=0.01))
    for noise in strategy.batches(8, 4):
        of_critic.zero_grad()
        (score(noise[:, :2]) - 1).square().mean().backward()
        fake = make(noise)
        score(fake.detach()).square().mean().backward()
        of_critic.step()
        of_maker.zero_grad()
        critic.requires_grad_(False)
        (score(fake) - 1).square().mean().backward()
        critic.requires_grad_(True)
        of_maker.step()


@loop
def a_critic_that_makes_three_steps_and_clips_its_weights(strategy: Strategy) -> None:
    maker, critic = torch.nn.Linear(4, 2), torch.nn.Linear(2, 1)
    make, score = strategy.wrap(maker), strategy.wrap(critic)
    of_maker = strategy.optimize(torch.optim.RMSprop(maker.parameters(), lr=0.01))
    of_critic = strategy.optimize(torch.optim.RMSprop(critic.parameters(), lr=0.01))
    for noise in strategy.batches(9, 4):
        for part in noise.chunk(3):
            of_critic.zero_grad()
            with torch.no_grad():
                fake = make(part)
            (score(fake) - score(part[:, :2])).mean().backward()
            of_critic.step()
            for weight in critic.parameters():
                weight.data.clamp_(-0.5, 0.5)
        of_maker.zero_grad()
        critic.requires_grad_(False)
        (-score(make(noise)).mean()).backward()
        critic.requires_grad_(True)
        of_maker.step()


@loop
def two_optimizers_after_one_backward_pass(strategy: Strategy) -> None:
    module = net()
    model = strategy.wrap(module)
    weights = [p for p in module.parameters() if p.ndim == 2]
    biases = [p for p in module.parameters() if p.ndim < 2]
    optimizers = [
        strategy.optimize(torch.optim.SGD(weights, lr=0.1)),
        strategy.optimize(torch.optim.AdamW(biases, lr=0.01)),
    ]
    for x in strategy.batches(6, 4):
        for optimizer in optimizers:
            optimizer.zero_grad()
        model(x).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()


# ---- kinds of parameters


@loop
def parameters_in_bfloat16(strategy: Strategy) -> None:
    module = net().bfloat16()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x.bfloat16()).float().square().mean().backward()
        optimizer.step()


class InDoublePrecision(torch.nn.Module):
    """Its first layer, and a scale in half precision."""

    def __init__(self) -> None:
        super().__init__()
        self.first = torch.nn.Linear(4, 8, dtype=torch.float64)
        self.last = torch.nn.Linear(8, 3)
        self.scale = torch.nn.Parameter(torch.ones(3, dtype=torch.float16))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.last(self.first(x.double()).float()) * self.scale
        return y


@loop
def parameters_of_three_dtypes(strategy: Strategy) -> None:
    train(strategy, InDoublePrecision())


@loop
def complex_parameters(strategy: Strategy) -> None:
    module = torch.nn.Linear(4, 3, dtype=torch.complex64)
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.SGD(module.parameters(), lr=0.1)),
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x.to(torch.complex64)).abs().mean().backward()
        optimizer.step()


class Tied(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(10, 4)
        self.head = torch.nn.Linear(4, 10, bias=False)
        self.head.weight = self.embedding.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.head(self.embedding(x.abs().mul(3).long().clamp(max=9)))
        return y


@loop
def tied_weights(strategy: Strategy) -> None:
    train(strategy, Tied())


class Branches(torch.nn.Module):
    """The batch decides which one is used; the last never is."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = torch.nn.ModuleList(torch.nn.Linear(4, 1) for _ in range(4))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.parts[int(x[0, 0] > 0) + int(x[1, 0] > 0)](x)
        return y


@loop
def unused_parameters(strategy: Strategy) -> None:
    train(strategy, Branches(), find_unused_parameters=True)


@loop
def frozen_layers(strategy: Strategy) -> None:
    module = net()
    module[0].requires_grad_(False)
    train(strategy, module)


@loop
def layers_unfrozen_later(strategy: Strategy) -> None:
    module = net()
    model, optimizer = (
        strategy.wrap(module, find_unused_parameters=True),
        strategy.optimize(sgd(module)),
    )
    for x in strategy.batches(6, 4):
        module[0].requires_grad_(strategy.step >= 2)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


class WeighedLoss(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.log_variance = torch.nn.Parameter(torch.zeros(3))

    def forward(self, y: torch.Tensor) -> torch.Tensor:
        return (y.square() * torch.exp(-self.log_variance) + self.log_variance).mean()


@loop
def a_loss_with_weights_of_its_own(strategy: Strategy) -> None:
    module, weighed = net(), WeighedLoss()
    model, loss = strategy.wrap(module), strategy.wrap(weighed)
    optimizer = strategy.optimize(
        torch.optim.SGD([*module.parameters(), *weighed.parameters()], lr=0.1)
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        loss(model(x)).backward()
        optimizer.step()


@loop
def sparse_embeddings(strategy: Strategy) -> None:
    module = torch.nn.Embedding(10, 4, sparse=True)
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.SGD(module.parameters(), lr=0.1)),
    )
    for x in strategy.batches(6):
        optimizer.zero_grad()
        model(x.abs().mul(3).long().clamp(max=9)).square().sum().backward()
        optimizer.step()


@loop
def sparse_embeddings_with_sparse_adam(strategy: Strategy) -> None:
    module = torch.nn.Embedding(10, 4, sparse=True)
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.SparseAdam(list(module.parameters()), lr=0.1)),
    )
    for x in strategy.batches(6):
        optimizer.zero_grad()
        model(x.abs().mul(3).long().clamp(max=9)).square().sum().backward()
        optimizer.step()


@loop
def a_parameter_group_added_later(strategy: Strategy) -> None:
    module = net()
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.SGD(module[2].parameters(), lr=0.1)),
    )
    for x in strategy.batches(6, 4):
        if strategy.step >= 2 and len(optimizer.param_groups) == 1:
            optimizer.add_param_group({"params": list(module[0].parameters()), "lr": 0.01})
        optimizer.zero_grad(set_to_none=True)
        module.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def weight_and_spectral_norm(strategy: Strategy) -> None:
    first = torch.nn.utils.parametrizations.weight_norm(torch.nn.Linear(4, 8))
    last = torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(8, 3))
    train(strategy, torch.nn.Sequential(first, torch.nn.Tanh(), last))


# ---- kinds of buffers


class Buffers(torch.nn.Module):
    _ddp_params_and_buffers_to_ignore = ("rotary", "lookup")  # it can't send such
    seen: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 3)
        self.register_buffer("mask", torch.ones(6, 6, dtype=torch.bool).tril())
        self.register_buffer("rotary", torch.polar(torch.ones(6), torch.arange(6.0)))
        self.register_buffer("lookup", torch.arange(-3, 3, dtype=torch.int16))
        self.register_buffer("infinite", torch.full((6, 6), float("-inf")).triu(1))
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        y: torch.Tensor = self.layer(x) * (1 + 0.1 * self.seen)
        return y


@loop
def buffers_of_many_dtypes_and_one_that_no_checkpoint_has(strategy: Strategy) -> None:
    module = Buffers()
    train(strategy, module)
    strategy.keep(module.seen)


class Growing(torch.nn.Module):
    cache: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 3)
        self.register_buffer("cache", torch.zeros(1), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.cache = torch.arange(len(self.cache) + 1.0)
        y: torch.Tensor = self.layer(x) * self.cache.mean()
        return y


@loop
def a_buffer_that_grows(strategy: Strategy) -> None:
    module = Growing()
    train(strategy, module, sgd(module, lr=0.01), broadcast_buffers=False)


# ---- memory formats and optimizers' implementations


@loop
def channels_last_with_a_fused_optimizer(strategy: Strategy) -> None:
    module = torch.nn.Sequential(torch.nn.Conv2d(2, 6, 3), torch.nn.Conv2d(6, 3, 3))
    module = module.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.AdamW(module.parameters(), lr=0.01, fused=True)),
    )
    for x in strategy.batches(3, 2, 8, 8):
        optimizer.zero_grad()
        model(x.to(memory_format=torch.channels_last)).square().mean().backward()
        optimizer.step()


@loop
def a_foreach_optimizer(strategy: Strategy) -> None:
    module = net()
    train(strategy, module, torch.optim.AdamW(module.parameters(), lr=0.01, foreach=True))


@loop
def a_capturable_optimizer_with_a_tensor_as_learning_rate(strategy: Strategy) -> None:
    module = net()
    train(
        strategy,
        module,
        torch.optim.Adam(module.parameters(), lr=torch.tensor(0.01), foreach=False),
    )


@loop
def optimizer_hooks(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    steps = strategy.register("steps", Counted())

    def halve(*_: object) -> None:
        steps.number += 1
        for parameter in module.parameters():
            if parameter.grad is not None:
                parameter.grad.mul_(0.5)

    optimizer.register_step_pre_hook(halve)
    optimizer.register_step_post_hook(halve)
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    strategy.keep(torch.tensor(steps.number))


class Counted:
    number = 0

    def state_dict(self) -> dict[str, object]:
        return {"number": self.number}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.number = state["number"]


# ---- precision


@loop
def autocast(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = model(x).float().square().mean()
        loss.backward()
        optimizer.step()


def _with_a_scaler(
    strategy: Strategy, optimizer: torch.optim.Optimizer, module: torch.nn.Module
) -> None:
    model, wrapped = strategy.wrap(module), strategy.optimize(optimizer)
    scaler = strategy.register(
        "scaler", torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
    )
    for number, x in enumerate(strategy.batches(6, 4)):
        wrapped.zero_grad()
        scaler.scale(model(x * (float("inf") if number == 2 else 1.0)).square().mean()).backward()
        scaler.unscale_(wrapped)
        torch.nn.utils.clip_grad_norm_(module.parameters(), 0.5)
        scaler.step(wrapped)
        scaler.update()
    strategy.keep(torch.tensor(scaler.get_scale()))


@loop
def a_grad_scaler_with_an_overflow(strategy: Strategy) -> None:
    module = net()
    _with_a_scaler(strategy, sgd(module), module)


@loop
def a_grad_scaler_with_an_overflow_and_a_fused_optimizer(strategy: Strategy) -> None:
    module = net()
    _with_a_scaler(strategy, torch.optim.AdamW(module.parameters(), lr=0.01, fused=True), module)


# ---- gradients in the script's hands


@loop
def clipping(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()


@loop
def gradients_that_the_script_replaces(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        for parameter in module.parameters():
            assert parameter.grad is not None
            parameter.grad = parameter.grad.sign() * 0.01
        optimizer.step()


@within(1e-6)
def a_gradient_penalty(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        y = model(x.requires_grad_())
        (slope,) = torch.autograd.grad(y.sum(), x, create_graph=True)
        ((slope.norm(dim=1) - 1).square().mean() + y.square().mean()).backward()
        optimizer.step()


# ---- copies, checkpoints, and other ways to the module


@loop
def an_average_of_the_weights(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    average = strategy.register("average", torch.optim.swa_utils.AveragedModel(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        average.update_parameters(module)
    strategy.keep(average)


@loop
def copies_and_files_of_the_wrapped_model(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        torch.save(model, io.BytesIO())
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, io.BytesIO())
    strategy.keep(copy.deepcopy(module))


@loop
def torchs_checkpoint_functions(strategy: Strategy) -> None:
    module = net()
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.SGD(module.parameters(), lr=0.1)),
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        get_state_dict(module, optimizer)
        get_optimizer_state_dict(module, optimizer)


@within(1e-6)
def a_compiled_model_and_a_compiled_step(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    compiled, step = (
        torch.compile(model, backend="eager"),
        torch.compile(optimizer.step, backend="eager"),
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        compiled(x).square().mean().backward()  # type: ignore[no-untyped-call]
        step()  # type: ignore[no-untyped-call]


@loop
def everything_is_made_on_a_default_device(strategy: Strategy) -> None:
    """As a GPU would be; what Everstep makes for itself must not land there."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    torch.set_default_device("meta")
    try:
        for x in strategy.batches(6, 4):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
    finally:
        torch.set_default_device(None)


# ---- schedulers, stepped by the script


def _scheduled(make: Callable[[Any], Any]) -> Loop:
    def run(strategy: Strategy) -> None:
        module = net()
        model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
        scheduler = make(optimizer)
        for x in strategy.batches(6, 4):
            optimizer.zero_grad()
            loss = model(x).square().mean()
            loss.backward()
            optimizer.step()
            if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
                scheduler.step(1.0)
            else:
                scheduler.step()
        strategy.keep(torch.tensor(optimizer.param_groups[0]["lr"]))

    return run


SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "StepLR": lambda it: lr_scheduler.StepLR(it, 2),
    "MultiStepLR": lambda it: lr_scheduler.MultiStepLR(it, [1, 3]),
    "ConstantLR": lambda it: lr_scheduler.ConstantLR(it, total_iters=3),
    "LinearLR": lambda it: lr_scheduler.LinearLR(it, total_iters=4),
    "ExponentialLR": lambda it: lr_scheduler.ExponentialLR(it, 0.8),
    "PolynomialLR": lambda it: lr_scheduler.PolynomialLR(it, 30),
    "CosineAnnealingLR": lambda it: lr_scheduler.CosineAnnealingLR(it, 30),
    "CosineAnnealingWarmRestarts": lambda it: lr_scheduler.CosineAnnealingWarmRestarts(it, 3),
    "CyclicLR": lambda it: lr_scheduler.CyclicLR(it, 0.01, 0.1, 3),
    "OneCycleLR": lambda it: lr_scheduler.OneCycleLR(it, 0.1, 100),
    "LambdaLR": lambda it: lr_scheduler.LambdaLR(it, lambda step: 0.9**step),
    "MultiplicativeLR": lambda it: lr_scheduler.MultiplicativeLR(it, lambda _: 0.9),
    "ReduceLROnPlateau": lambda it: lr_scheduler.ReduceLROnPlateau(it, patience=1),
    "SequentialLR": lambda it: lr_scheduler.SequentialLR(
        it, [lr_scheduler.LinearLR(it, total_iters=2), lr_scheduler.ExponentialLR(it, 0.9)], [2]
    ),
    "ChainedScheduler": lambda it: lr_scheduler.ChainedScheduler(
        [lr_scheduler.ConstantLR(it, total_iters=2), lr_scheduler.ExponentialLR(it, 0.9)]
    ),
    "SWALR": lambda it: torch.optim.swa_utils.SWALR(it, swa_lr=0.01, anneal_epochs=3),
}
for _name, _make in SCHEDULERS.items():
    LOOPS[_name] = _scheduled(_make)

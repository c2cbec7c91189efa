"""Whole recipes, as their authors publish them: several things that each loop of `collection.py` has alone."""

import copy
import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.ao import quantization

from tests.replica_groups.loops.collection import LOOPS, TOLERANCE, loop, net, sgd, within
from tests.replica_groups.loops.strategy import Strategy

__all__ = ["LOOPS", "TOLERANCE"]


class TinyGpt(nn.Module):
    """One block, with tied embeddings."""

    mask: torch.Tensor

    def __init__(self, tokens: int = 11, width: int = 8, length: int = 6) -> None:
        super().__init__()
        self.token, self.position = nn.Embedding(tokens, width), nn.Embedding(length, width)
        self.qkv, self.out = (
            nn.Linear(width, 3 * width, bias=False),
            nn.Linear(width, width, bias=False),
        )
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, tokens, bias=False)
        self.token.weight = self.head.weight
        self.register_buffer("mask", torch.full((length, length), float("-inf")).triu(1))

    def forward(
        self, tokens: torch.Tensor, targets: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        x = self.token(tokens) + self.position(torch.arange(tokens.shape[1]))
        q, k, v = self.qkv(self.norm(x)).chunk(3, dim=-1)
        x = x + self.out((q @ k.mT / math.sqrt(q.shape[-1]) + self.mask).softmax(-1) @ v)
        logits = self.head(x)
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def _tokens(x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    tokens = x.mul(100).long().remainder(11)
    return tokens[:, :-1], tokens[:, 1:]


@within(1e-5)
def nano_gpt(strategy: Strategy) -> None:
    """Accumulates, and switches the reduction by an attribute of torch's DDP; warms the learning rate up by hand."""
    module = TinyGpt()
    decayed = [p for p in module.parameters() if p.dim() >= 2]
    others = [p for p in module.parameters() if p.dim() < 2]
    groups = [{"params": decayed, "weight_decay": 0.1}, {"params": others, "weight_decay": 0.0}]
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.AdamW(groups, lr=1e-3, betas=(0.9, 0.95), fused=True)),
    )
    scaler = torch.amp.GradScaler("cpu", enabled=False)
    for x in strategy.batches(8, 7):
        for group in optimizer.param_groups:
            group["lr"] = 1e-3 * min(1.0, (strategy.step + 1) / 4)
        for micro_step, part in enumerate(x.chunk(4)):
            model.require_backward_grad_sync = micro_step == 3
            with torch.autocast("cpu", torch.bfloat16, enabled=False):
                _, loss = model(*_tokens(part))
                loss = loss / 4
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad(set_to_none=True)


@within(1e-5)
def dcgan(strategy: Strategy) -> None:
    """The maker's backward pass leaves gradients in the critic, which `zero_grad()` of the module removes."""
    maker = nn.Sequential(
        nn.ConvTranspose2d(4, 4, 2), nn.BatchNorm2d(4), nn.ReLU(), nn.ConvTranspose2d(4, 1, 3)
    )
    critic = nn.Sequential(
        nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4), nn.LeakyReLU(0.2), nn.Conv2d(4, 1, 3), nn.Sigmoid()
    )
    net_g, net_d = (
        strategy.wrap(maker, broadcast_buffers=False),
        strategy.wrap(critic, broadcast_buffers=False),
    )
    optimizer_d = strategy.optimize(
        torch.optim.Adam(critic.parameters(), lr=0.002, betas=(0.5, 0.999))
    )
    optimizer_g = strategy.optimize(
        torch.optim.Adam(maker.parameters(), lr=0.002, betas=(0.5, 0.999))
    )
    criterion = nn.BCELoss()
    for x in strategy.batches(4, 1, 4, 4):
        net_d.zero_grad()
        output = net_d(x).view(-1)
        criterion(output, torch.ones_like(output)).backward()
        fake = net_g(x[:, :, :1, :].reshape(4, 4, 1, 1))
        output = net_d(fake.detach()).view(-1)
        criterion(output, torch.zeros_like(output)).backward()
        optimizer_d.step()
        net_g.zero_grad()
        output = net_d(fake).view(-1)
        criterion(output, torch.ones_like(output)).backward()
        optimizer_g.step()


class ActorCritic(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.policy, self.value = nn.Linear(4, 8), nn.Linear(8, 3), nn.Linear(8, 1)

    def forward(self, x: torch.Tensor) -> tuple[torch.distributions.Categorical, torch.Tensor]:
        x = torch.tanh(self.body(x))
        return torch.distributions.Categorical(logits=self.policy(x)), self.value(x).squeeze(-1)


@loop
def ppo(strategy: Strategy) -> None:
    """Several epochs a rollout, which the policy makes in training mode, without gradients."""
    module = ActorCritic()
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.Adam(module.parameters(), lr=0.01, eps=1e-5)),
    )
    for states in strategy.batches(8, 4):
        with torch.no_grad():
            policy, values = model(states)
            actions = policy.probs.argmax(-1)
            before = policy.log_prob(actions)
            returns = states.sum(-1)
            advantages = returns - values
        for _ in range(2):
            for part in torch.arange(8).chunk(2):
                policy, value = model(states[part])
                ratio = (policy.log_prob(actions[part]) - before[part]).exp()
                gain = torch.min(
                    ratio * advantages[part], ratio.clamp(0.8, 1.2) * advantages[part]
                ).mean()
                loss = F.mse_loss(value, returns[part]) - gain - 0.01 * policy.entropy().mean()
                optimizer.zero_grad()
                loss.backward()
                nn.utils.clip_grad_norm_(module.parameters(), 0.5)
                optimizer.step()


class MoCo(nn.Module):
    """The keys' encoder follows the queries' in the forward pass, and the queue is a buffer."""

    queue: torch.Tensor
    pointer: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.queries, self.keys = nn.Linear(4, 3), nn.Linear(4, 3)
        self.keys.load_state_dict(self.queries.state_dict())
        self.keys.requires_grad_(False)
        self.register_buffer("queue", F.normalize(torch.randn(3, 12), dim=0))
        self.register_buffer("pointer", torch.zeros(1, dtype=torch.long))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        q = F.normalize(self.queries(x), dim=1)
        with torch.no_grad():
            for theirs, own in zip(self.queries.parameters(), self.keys.parameters(), strict=True):
                own.data = own.data * 0.9 + theirs.data * 0.1
            k = F.normalize(self.keys(x + 0.1), dim=1)
        logits = (
            torch.cat([(q * k).sum(1, keepdim=True), q @ self.queue.clone().detach()], dim=1) / 0.07
        )
        at = int(self.pointer)
        self.queue[:, at : at + len(x)] = k.T
        self.pointer[0] = (at + len(x)) % 12
        return logits


@loop
def moco(strategy: Strategy) -> None:
    module = MoCo()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module, lr=0.03))
    for x in strategy.batches(4, 4):
        logits = model(x)
        optimizer.zero_grad()
        F.cross_entropy(logits, torch.zeros(len(x), dtype=torch.long)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@loop
def distillation(strategy: Strategy) -> None:
    teacher, student = net(16).eval(), net()
    model, optimizer = (
        strategy.wrap(student),
        strategy.optimize(torch.optim.AdamW(student.parameters(), lr=0.01)),
    )
    for x in strategy.batches(6, 4):
        with torch.no_grad():
            wanted = teacher(x)
        found = model(x)
        loss: torch.Tensor = (
            F.kl_div((found / 2).log_softmax(-1), (wanted / 2).softmax(-1), reduction="batchmean")
            * 4
        )
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@within(1e-6)
def sharpness_aware_minimisation(strategy: Strategy) -> None:
    """Two backward passes a step, the second one at other weights."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        model(x).square().mean().backward()
        with torch.no_grad():
            gradients = [p.grad.clone() for p in module.parameters()]  # type: ignore[union-attr]
            norm = torch.stack([g.norm() for g in gradients]).norm()
            old = [p.clone() for p in module.parameters()]
            for parameter, gradient in zip(module.parameters(), gradients, strict=True):
                parameter.add_(gradient * (0.05 / (norm + 1e-12)))
        optimizer.zero_grad()
        model(x).square().mean().backward()
        with torch.no_grad():
            for parameter, before in zip(module.parameters(), old, strict=True):
                parameter.copy_(before)
        optimizer.step()
        optimizer.zero_grad()


@within(1e-5)
def wgan_gp(strategy: Strategy) -> None:
    """The critic's loss has a gradient's norm in it: a double backward pass."""
    maker, critic = nn.Linear(4, 2), nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 1))
    make, score = strategy.wrap(maker), strategy.wrap(critic)
    of_maker = strategy.optimize(torch.optim.Adam(maker.parameters(), lr=0.01, betas=(0.0, 0.9)))
    of_critic = strategy.optimize(torch.optim.Adam(critic.parameters(), lr=0.01, betas=(0.0, 0.9)))
    for noise in strategy.batches(8, 4):
        critic.requires_grad_(True)
        for part in noise.chunk(2):
            of_critic.zero_grad()
            fake, real = make(part).detach(), part[:, :2]
            mixed = (0.3 * real + 0.7 * fake).requires_grad_()
            (slope,) = torch.autograd.grad(critic(mixed).sum(), mixed, create_graph=True)
            (
                score(fake).mean()
                - score(real).mean()
                + 10 * (slope.norm(2, dim=1) - 1).square().mean()
            ).backward()
            of_critic.step()
        critic.requires_grad_(False)
        of_maker.zero_grad()
        (-score(make(noise)).mean()).backward()
        of_maker.step()


@loop
def swa(strategy: Strategy) -> None:
    """An average over the last steps, with a scheduler of its own and statistics of BatchNorm made in the end."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    average = strategy.register("average", torch.optim.swa_utils.AveragedModel(module))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=10)
    swa_scheduler = torch.optim.swa_utils.SWALR(optimizer, swa_lr=0.05, anneal_epochs=2)
    for x in strategy.batches(6, 4):
        step = strategy.step
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        if step >= 2:
            average.update_parameters(module)
            swa_scheduler.step()
        else:
            scheduler.step()
    torch.optim.swa_utils.update_bn([torch.ones(6, 4).cumsum(0)], average)
    strategy.keep(average)


@within(1e-6)
def gradients_by_torch_func(strategy: Strategy) -> None:
    """A loss of a Jacobian, made by `torch.func` over the module's own parameters."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))

    def call(x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = torch.func.functional_call(module, dict(module.named_parameters()), (x,))
        return y

    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        slopes = torch.func.vmap(torch.func.jacrev(call))(x)
        (model(x).square().mean() + 0.1 * slopes.square().mean()).backward()
        optimizer.step()


class Lora(nn.Module):
    def __init__(self, base: nn.Linear, rank: int = 2) -> None:
        super().__init__()
        self.base = base.requires_grad_(False)
        self.a = nn.Parameter(torch.randn(rank, base.in_features) * 0.1)
        self.b = nn.Parameter(torch.zeros(base.out_features, rank))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.base(x) + x @ self.a.T @ self.b.T
        return y


@loop
def lora(strategy: Strategy) -> None:
    """The adapters are merged in the end."""
    first = Lora(nn.Linear(4, 8))
    module = nn.Sequential(first, nn.Tanh(), Lora(nn.Linear(8, 3)))
    trained = [p for p in module.parameters() if p.requires_grad]
    model, optimizer = strategy.wrap(module), strategy.optimize(torch.optim.AdamW(trained, lr=0.01))
    for x in strategy.batches(6, 4):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    strategy.keep(first.base.weight + first.b @ first.a)


@loop
def an_optimizer_built_anew(strategy: Strategy) -> None:
    """For a second phase, in which all layers train; torch's DDP wants the model wrapped again, too."""
    module = net()
    module[0].requires_grad_(False)
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(torch.optim.AdamW(module[2].parameters(), lr=0.01)),
    )
    scheduler: torch.optim.lr_scheduler.LRScheduler = torch.optim.lr_scheduler.ExponentialLR(
        optimizer, 0.9
    )
    is_head_alone = True
    for x in strategy.batches(6, 4):
        if strategy.step >= 2 and is_head_alone:
            is_head_alone = False
            module.requires_grad_(True)
            model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        scheduler.step()


@loop
def layers_added_later(strategy: Strategy) -> None:
    """As where a model grows with the resolution of its pictures."""
    module = net()
    model, optimizer, grown = strategy.wrap(module), strategy.optimize(sgd(module)), None
    for x in strategy.batches(6, 4):
        if strategy.step >= 2 and grown is None:
            layer = nn.Linear(3, 3)
            grown = strategy.wrap(layer)
            optimizer.add_param_group({"params": list(layer.parameters())})
        optimizer.zero_grad()
        y = model(x)
        (y if grown is None else grown(y)).square().mean().backward()
        optimizer.step()


@loop
def layers_thawed_one_by_one(strategy: Strategy) -> None:
    """When a step is reached: a group that rejoins later never passes that line."""
    module = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 6), nn.Linear(6, 3))
    model, optimizer = (
        strategy.wrap(module, find_unused_parameters=True),
        strategy.optimize(sgd(module)),
    )
    module[:2].requires_grad_(False)  # not before: torch's DDP would never average them
    thawed = {1: 1, 3: 0}
    for x in strategy.batches(6, 4):
        step = strategy.step
        if step in thawed:
            module[thawed[step]].requires_grad_(True)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def truncated_backpropagation_through_time(strategy: Strategy) -> None:
    """The hidden state goes from step to step."""
    module = nn.LSTM(4, 5, batch_first=True)
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(3, 8, 4):
        hidden = None
        for part in x.chunk(4, dim=1):
            if hidden is not None:
                hidden = tuple(h.detach() for h in hidden)
            y, hidden = model(part, hidden)
            optimizer.zero_grad()
            y.square().mean().backward()
            nn.utils.clip_grad_norm_(module.parameters(), 0.25)
            optimizer.step()


@loop
def means_for_the_log(strategy: Strategy) -> None:
    """Over all processes, through torch's own functions, after every second step."""
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    mean = torch.zeros(())
    for x in strategy.batches(6, 4):
        step = strategy.step
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        if step % 2 == 1:
            mean = loss.detach().clone()
            dist.all_reduce(mean, group=strategy.group)
            mean /= dist.get_world_size(strategy.group)
    strategy.keep(mean)


class Sam(torch.optim.Optimizer):
    """As most people copy it: it steps to where the loss is worse, and from there back and down."""

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        base: Callable[..., torch.optim.Optimizer],
        lr: float,
    ) -> None:
        super().__init__(parameters, {"rho": 0.05, "lr": lr})
        self.base_optimizer = base(self.param_groups, lr=lr)
        self.param_groups = self.base_optimizer.param_groups

    @torch.no_grad()
    def first_step(self) -> None:
        trained = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        norm = torch.stack([p.grad.norm() for p in trained]).norm()
        for parameter in trained:
            self.state[parameter]["old"] = parameter.clone()
            parameter.add_(parameter.grad * (0.05 / (norm + 1e-12)))
        self.zero_grad()

    @torch.no_grad()
    def second_step(self) -> None:
        for parameter, state in self.state.items():
            parameter.copy_(state["old"])
        self.base_optimizer.step()
        self.zero_grad()


@within(1e-6)
def an_optimizer_around_an_optimizer(strategy: Strategy) -> None:
    module = net()
    model = strategy.wrap(module)
    optimizer = Sam(
        module.parameters(),
        lambda *a, **options: strategy.optimize(torch.optim.SGD(*a, **options)),
        lr=0.1,
    )
    for x in strategy.batches(6, 4):
        model(x).square().mean().backward()
        optimizer.first_step()
        model(x).square().mean().backward()
        optimizer.second_step()


class Lookahead(torch.optim.Optimizer):
    """Every second step the weights go halfway back to where they were."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__(inner.param_groups, {})
        self.inner, self.param_groups = inner, inner.param_groups
        self.slow = [p.detach().clone() for group in self.param_groups for p in group["params"]]
        self.steps = 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self.inner.step(closure)
        self.steps += 1
        if self.steps % 2 == 0:
            for slow, parameter in zip(
                self.slow, (p for g in self.param_groups for p in g["params"]), strict=True
            ):
                slow.lerp_(parameter, 0.5)
                parameter.copy_(slow)

    def state_dict(self) -> dict[str, Any]:
        return {**self.inner.state_dict(), "slow": self.slow, "steps": self.steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.inner.load_state_dict({"state": state["state"], "param_groups": state["param_groups"]})
        self.slow, self.steps = [slow.clone() for slow in state["slow"]], state["steps"]


@loop
def lookahead(strategy: Strategy) -> None:
    module = net()
    model, optimizer = (
        strategy.wrap(module),
        strategy.optimize(Lookahead(torch.optim.Adam(module.parameters(), lr=0.01))),
    )
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def soft_actor_critic(strategy: Strategy) -> None:
    """Three optimizers an iteration, a target that follows, and a temperature that is learned."""
    actor, critic = nn.Linear(4, 2), nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
    temperature = nn.Linear(1, 1, bias=False)
    target = strategy.register("target", copy.deepcopy(critic).requires_grad_(False))
    act, score, warm = strategy.wrap(actor), strategy.wrap(critic), strategy.wrap(temperature)
    optimizers = [
        strategy.optimize(torch.optim.Adam(it.parameters(), lr=0.01))
        for it in (actor, critic, temperature)
    ]
    of_actor, of_critic, of_temperature = optimizers
    for states in strategy.batches(8, 4):
        with torch.no_grad():
            aim = states.sum(1, keepdim=True) + 0.9 * target(torch.cat([states, act(states)], 1))
        loss = F.mse_loss(score(torch.cat([states, states[:, :2]], 1)), aim)
        of_critic.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        of_critic.step()
        actions = act(states)
        loss = (temperature.weight.detach() * actions.square().sum(1, keepdim=True)).mean()
        loss = loss - score(torch.cat([states, actions], 1)).mean()
        of_actor.zero_grad()
        loss.backward()
        of_actor.step()
        of_temperature.zero_grad()
        (warm(torch.ones(1, 1)) * (actions.detach().square().mean() - 1)).sum().backward()
        of_temperature.step()
        with torch.no_grad():
            for theirs, own in zip(target.parameters(), critic.parameters(), strict=True):
                theirs.lerp_(own, 0.1)
    strategy.keep(target)


@within(1e-6)
def clip_with_the_features_of_all(strategy: Strategy) -> None:
    """Each process compares its own features with everybody's, gathered in the forward pass."""
    images, texts = nn.Linear(4, 3), nn.Linear(4, 3)
    module = nn.ModuleDict({"images": images, "texts": texts})
    module.forward = lambda x: (F.normalize(images(x), dim=1), F.normalize(texts(x.flip(1)), dim=1))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(4, 4):
        optimizer.zero_grad()
        own = model(x)
        all_ = []
        for features in own:
            gathered = [
                torch.zeros_like(features) for _ in range(dist.get_world_size(strategy.group))
            ]
            dist.all_gather(gathered, features.detach(), group=strategy.group)
            gathered[dist.get_rank(strategy.group)] = features
            all_.append(torch.cat(gathered))
        logits = all_[0] @ all_[1].T
        labels = torch.arange(len(logits))
        loss: torch.Tensor = (
            F.cross_entropy(logits, labels) + F.cross_entropy(logits.T, labels)
        ) / 2
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()


@loop
def lazily_made_layers(strategy: Strategy) -> None:
    module = nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.Tanh(), nn.LazyLinear(3))
    module(torch.ones(2, 4))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def quantisation_aware_training(strategy: Strategy) -> None:
    """The observers' buffers get their shapes in the first forward pass, and are switched off later."""
    module = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)).train()
    module.qconfig = quantization.get_default_qat_qconfig("fbgemm")  # type: ignore[no-untyped-call]
    module = quantization.prepare_qat(module)  # type: ignore[no-untyped-call]
    module(torch.ones(6, 4))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for x in strategy.batches(6, 4):
        if strategy.step >= 3:
            module.apply(quantization.disable_observer)
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


@loop
def large_gradients_are_no_step(strategy: Strategy) -> None:
    module = net()
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module))
    for number, x in enumerate(strategy.batches(6, 4)):
        optimizer.zero_grad()
        model(x * (100 if number == 2 else 1)).square().mean().backward()
        if nn.utils.clip_grad_norm_(module.parameters(), 1.0) > 5:
            continue
        optimizer.step()


@loop
def an_optimizer_that_steps_every_third_time(strategy: Strategy) -> None:
    embedding, head = nn.Linear(4, 8), nn.Linear(8, 3)
    module = nn.Sequential(embedding, head)
    model = strategy.wrap(module)
    fast, slow = strategy.optimize(sgd(head)), strategy.optimize(sgd(embedding))
    for number, x in enumerate(strategy.batches(6, 4)):
        model(x).square().mean().backward()
        fast.step()
        fast.zero_grad()
        if number % 3 == 2:
            slow.step()
            slow.zero_grad()


@loop
def back_to_the_best_weights(strategy: Strategy) -> None:
    """When the loss has risen. What the script keeps of them it registers."""
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    model, optimizer = strategy.wrap(module), strategy.optimize(sgd(module, lr=1.0))
    best = strategy.register("best", copy.deepcopy(module))
    for x in strategy.batches(6, 4):
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        mean = loss.detach().clone()
        dist.all_reduce(mean, group=strategy.group)
        (best if mean < 0.5 else module).load_state_dict(
            (module if mean < 0.5 else best).state_dict()
        )

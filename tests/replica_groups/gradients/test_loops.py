"""Training loops that torch's DDP refuses, or has no like of. Those that it trains, too, are in ../loops."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.utils.checkpoint import checkpoint

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import wrap

STEPS = 4
Loss = Callable[[Any, torch.Tensor], torch.Tensor]  # of a model, on a batch


def mean_square(model: Any, x: torch.Tensor) -> torch.Tensor:
    result: torch.Tensor = model(x).square().mean()
    return result


def random(step: int, group: int) -> torch.Generator:
    return torch.Generator().manual_seed(2 * step + group)


class Loop:
    """One kind of loop; what the kinds below don't say is said here."""

    tolerance = 1e-5

    def net(self) -> torch.nn.Module:
        return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))

    def optimizer(self, net: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)

    def batch(self, step: int, group: int) -> torch.Tensor:
        return torch.randn(6, 4, generator=random(step, group))

    def losses(self) -> Sequence[Loss]:
        """One for each backward pass of a step."""
        return [mean_square]

    def steps(
        self, net: torch.nn.Module, model: torch.nn.Module, optimizer: Any, groups: Sequence[int]
    ) -> None:
        """Each loss is the mean over what it is on the groups' batches."""
        for step in range(STEPS):
            optimizer.zero_grad()
            for loss_of in self.losses():
                loss = sum(loss_of(model, self.batch(step, group)) for group in groups) / len(
                    groups
                )
                assert isinstance(loss, torch.Tensor)
                if loss.requires_grad:
                    loss.backward()  # type: ignore[no-untyped-call]
            result = optimizer.step()
            assert result is None or result.committed, result.why


class Checkpointed(torch.nn.Module):
    """`order`: which layers run, each in a checkpoint of its own; None is the last one without."""

    def __init__(self, order: Sequence[int | None], *, use_reentrant: bool) -> None:
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(3))
        self._order = order
        self._use_reentrant = use_reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = x.requires_grad_()  # a reentrant checkpoint takes nothing else for a need of gradients
        for index in self._order:
            if index is None:
                x = self.layers[-1](x)
            else:
                x = checkpoint(self.layers[index], x, use_reentrant=self._use_reentrant)
            x = torch.tanh(x)
        return x


class LayersSharedBetweenReentrantCheckpoints(Loop):
    def net(self) -> torch.nn.Module:
        return Checkpointed([0, 1, 2, None, 0, 1, None], use_reentrant=True)


class ReentrantCheckpointsWithinOthers(Loop):
    def net(self) -> torch.nn.Module:
        return Twice(Checkpointed([0, 1, None, 0], use_reentrant=True))


class Twice(torch.nn.Module):
    def __init__(self, inner: torch.nn.Module) -> None:
        super().__init__()
        self.inner = inner

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inside: torch.Tensor = checkpoint(self.inner, x.requires_grad_(), use_reentrant=True)
        result: torch.Tensor = inside + self.inner(x)
        return result


class SparseEmbeddings(Loop):
    """In some steps one group has no use for the table, in some neither has, and there is no backward pass at all."""

    def net(self) -> torch.nn.Module:
        return torch.nn.Embedding(10, 4, sparse=True)

    def optimizer(self, net: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SparseAdam(list(net.parameters()), lr=0.1)

    def batch(self, step: int, group: int) -> torch.Tensor:
        return torch.randint(0, 10, (5 * ((step + group) % 3),), generator=random(step, group))

    def losses(self) -> Sequence[Loss]:
        return [lambda model, x: (model(x) * torch.arange(4.0)).sum() if len(x) else torch.zeros(1)]


class AnEmbeddingThatIsTheHeadToo(Loop):
    """One gradient of the same table is sparse, the other dense; in odd steps one group needs the sparse one alone."""

    def net(self) -> torch.nn.Module:
        return torch.nn.Embedding(10, 4, sparse=True)

    def optimizer(self, net: torch.nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(net.parameters(), lr=0.1)

    def batch(self, step: int, group: int) -> torch.Tensor:
        return torch.randint(0, 10, (5,), generator=random(step, group)) * (
            1 if step * group % 2 else -1
        )

    def losses(self) -> Sequence[Loss]:
        def loss(model: Any, x: torch.Tensor) -> torch.Tensor:
            found = model(x.abs())
            head = getattr(model, "module", model).weight
            result: torch.Tensor = (
                found.square().sum() if bool((x > 0).any()) else (found @ head.T).square().mean()
            )
            return result

        return [loss]


class Experts(torch.nn.Module):
    """The batch decides which of them are used."""

    def __init__(self, width: int = 4) -> None:
        super().__init__()
        self.parts = torch.nn.ModuleList(torch.nn.Linear(width, 1) for _ in range(4))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        result: torch.Tensor = self.parts[int(x[0, 0] > 0) + int(x[1, 0] > 0)](x)
        return result


class SeveralBucketsOfWhichOneGroupDoesNotFillAll(Loop):
    """They are reduced while the backward pass runs, in the same order on both."""

    def net(self) -> torch.nn.Module:
        wide = [torch.nn.Linear(600, 600) for _ in range(3)]  # 1.4 MB each
        return torch.nn.Sequential(
            torch.nn.Linear(4, 600), *wide, Experts(600), torch.nn.Linear(1, 1)
        )


LOOPS: list[type[Loop]] = [
    LayersSharedBetweenReentrantCheckpoints,
    ReentrantCheckpointsWithinOthers,
    SparseEmbeddings,
    AnEmbeddingThatIsTheHeadToo,
    SeveralBucketsOfWhichOneGroupDoesNotFillAll,
]


# of the first pass, which needs none
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("kind", LOOPS, ids=lambda kind: kind.__name__)
def test_a_loop_learns_in_two_groups_what_plain_torch_learns(kind: type[Loop]) -> None:
    nets = []
    for _ in range(3):
        torch.manual_seed(0)
        nets.append(kind().net())
    plain = nets[2]
    kind().steps(plain, plain, kind().optimizer(plain), groups=[0, 1])

    def train(manager: es.Manager, group: int) -> None:
        loop, net = kind(), nets[group]
        loop.steps(net, *wrap(manager, net, loop.optimizer(net)), groups=[group])

    run_groups(2, train)
    for one, other, expected in zip(*(net.parameters() for net in nets), strict=True):
        assert torch.equal(one, other)
        torch.testing.assert_close(one, expected, rtol=kind.tolerance, atol=kind.tolerance)


def test_a_joiner_takes_the_state_over_before_its_first_forward_pass_whatever_comes_first() -> None:
    """Lightning's order, and the module itself is called: its weights are replaced before they are used, not after."""

    def train(manager: es.Manager, group: int) -> list[torch.Tensor]:
        # of its own weights
        net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
        _, optimizer = wrap(manager, net)
        for step in range(STEPS):
            loss = mean_square(net, torch.randn(6, 4, generator=random(step, group)))
            optimizer.zero_grad()
            loss.backward()  # type: ignore[no-untyped-call]
            assert optimizer.step()
        return [parameter.detach() for parameter in net.parameters()]

    for one, other in zip(*run_groups(2, train), strict=True):
        assert torch.equal(one, other)


def test_a_module_wrapped_while_the_job_runs_begins_with_the_first_groups_weights() -> None:
    def train(manager: es.Manager, group: int) -> tuple[list[torch.Tensor], torch.Tensor]:
        torch.manual_seed(group)  # of its own weights
        layers: list[torch.nn.Module] = []
        models: list[torch.nn.Module] = []
        wrapped_with = torch.empty(0)
        for phase in range(2):
            layers.append(torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)))
            wrapped_with = next(layers[-1].parameters()).detach().clone()
            models.append(es.DistributedDataParallel(manager, layers[-1], name=f"layer {phase}"))
            weights = [parameter for layer in layers for parameter in layer.parameters()]
            optimizer = es.Optimizer(
                manager, torch.optim.SGD(weights, lr=0.01), name=f"optimizer {phase}"
            )
            for step in range(STEPS):
                x = torch.randn(6, 4, generator=random(step, group))
                for model in models:
                    x = model(x)
                optimizer.zero_grad()
                (x - 1).square().mean().backward()  # type: ignore[no-untyped-call]
                assert optimizer.step()
        return [value.detach() for layer in layers for value in layer.parameters()], wrapped_with

    (one, first_wrapped), (other, _) = run_groups(2, train)
    for of_one, of_other in zip(one, other, strict=True):
        assert torch.equal(of_one, of_other)
    assert (one[4] - first_wrapped).abs().max() < 0.2, "not the first group's"


def test_one_group_asks_torchs_checkpoint_functions_for_the_optimizers_state_and_votes_on_nothing() -> (
    None
):
    def train(manager: es.Manager, group: int) -> torch.Tensor:
        net = torch.nn.Linear(4, 1)
        # This optimizer never has any state.
        model, optimizer = wrap(manager, net)
        for step in range(STEPS):
            if group == 0:
                get_optimizer_state_dict(net, optimizer)
            optimizer.zero_grad()
            mean_square(model, torch.randn(6, 4, generator=random(step, group))).backward()  # type: ignore[no-untyped-call]
            assert optimizer.step().step == step + 1
        return net.weight.detach()

    assert torch.equal(*run_groups(2, train))

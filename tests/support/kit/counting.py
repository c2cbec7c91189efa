"""A model that counts: each of its weights is how often one sample was trained on, over all groups and their lives."""

from collections.abc import Iterable

import torch

import everstep as es
from tests.support.kit.groups import Crash
from tests.support.kit.loop import sgd, wrap


class Counting:
    """`step(batches)`: each batch holds numbers of samples. The group dies in the step after each of `deaths`."""

    def __init__(self, manager: es.Manager, samples: int, deaths: list[int] | None = None) -> None:
        self._manager = manager
        self._deaths = [] if deaths is None else deaths
        self.net = torch.nn.Linear(samples, 1, bias=False)
        torch.nn.init.zeros_(self.net.weight)
        self.model, self.optimizer = wrap(manager, self.net, sgd(self.net, lr=1.0))
        self.sizes: list[int] = []  # of the committed steps that this life has made, in samples
        self._samples = samples

    def die(self) -> None:
        raise Crash

    def step(self, batches: Iterable[torch.Tensor]) -> es.StepResult:
        self.optimizer.zero_grad()
        for batch in batches:
            if self._deaths and self._manager.current_step() >= self._deaths[0]:
                del self._deaths[0]
                self.die()
            one_hot = torch.nn.functional.one_hot(batch.flatten(), self._samples).float()
            (-self.model(one_hot).sum()).backward()
        gradient = self.net.weight.grad
        counted = 0
        if gradient is not None and gradient.any():
            # what was an average is whole numbers again
            gradient /= gradient[gradient != 0].abs().min()
            counted = round(-gradient.sum().item())
        result = self.optimizer.step()
        if result:
            self.sizes.append(counted)
        return result

    @property
    def counts(self) -> list[float]:
        found: list[float] = self.net.weight[0].tolist()
        return found

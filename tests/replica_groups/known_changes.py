"""A DiLoCo whose groups change their weights by known amounts, so that each average can be checked."""

import torch
from torch import nn

import everstep as es

INTERVAL = 4


def change_of(group, like):
    generator = torch.Generator().manual_seed(group)
    return torch.randn(like.shape, dtype=like.dtype, generator=generator)


class KnownChanges:
    def __init__(self, manager, group, weights, **options):
        self._group = group
        self.net = nn.ParameterList(weights)
        self._sgd = torch.optim.SGD(self.net.parameters(), lr=1.0)
        self._diloco = es.DiLoCo(
            manager,
            self.net,
            self._sgd,
            sync_every=INTERVAL,
            outer_optimizer=lambda agreed: torch.optim.SGD(agreed, lr=1.0),
            **options,
        )
        manager.start_step()

    def weights(self):
        return [weight.detach().cpu().clone() for weight in self.net]

    def average(self, after_step=lambda step: None):
        """Only the first inner step has gradients, so a delay does not alter the result."""
        for weight in self.net:
            weight.grad = change_of(self._group, weight).to(weight.device)
        for step in range(1, INTERVAL + 1):
            result = self._diloco.step()
            self._sgd.zero_grad()
            after_step(step)
        return result

    def checked_average(self, error_max, after_step=lambda step: None):
        """Fail unless the weights move by the mean over exactly those groups that the result names."""
        before = self.weights()
        result = self.average(after_step)
        assert result.committed
        groups = [int(member.replica_id) for member in result.contributions]
        for old, new in zip(before, self.weights(), strict=True):
            mean = torch.stack([change_of(group, old) for group in groups]).mean(0)
            torch.testing.assert_close(old - new, mean, rtol=0.0, atol=error_max)
        return result


def error_max(should_quantize):
    """Each of two roundings is off by at most half of 1/127 of the largest change."""
    return 5.5 / 127 if should_quantize else 1e-4


def through_a_kill(run, should_quantize, delay, dies_after, device="cpu"):
    """Group 1 begins to send after its inner step 2, and the second half of 8 bits after step 3."""
    is_victim = run.group == 1 and not run.has_rejoined
    known = KnownChanges(
        run.manager,
        run.group,
        [torch.zeros(300, 301, device=device)],
        should_quantize=should_quantize,
        delay=2 if is_victim else delay,
    )

    def after_step(step):
        if is_victim and run.life.steps and step == dies_after:
            run.die()

    while run.manager.current_step() < run.end:
        run.note(known.checked_average(error_max(should_quantize), after_step))
    return known.weights()

"""Trains in plain PyTorch: once on the batches that a job has committed, and then undisturbed.

Two runs whose sums are rounded differently drift apart, and after thousands of steps no limit could
tell that from a mistake. So the replay compares its weights with the job's wherever these were
kept, and goes on from the job's. It keeps its own optimizer and schedule throughout.

A *recipe* is the user's file with a class `Plain`, which makes the training steps in plain PyTorch.
"""

from collections.abc import Iterator
from pathlib import Path

import torch

from .recipe import Recipe


def replay(
    recipe: Recipe, batches: list[list[list[int]]], kept: dict[int, Path], validated: list[int]
) -> tuple[dict[int, float], list[float]]:
    """Train on the job's `batches`: for each step a list of batches, each a list of sample indices.

    `kept` maps the numbers of some steps to files with the job's weights after those steps.

    Return the error at each of those steps, and the validation loss of the job's weights at the
    steps `validated`. An error is the distance from the job's weights, divided by how far the
    weights have moved since the last comparison.
    """
    plain = recipe.make()
    parameters = [it for group in plain.optimizer.param_groups for it in group["params"]]
    began_with = _flat(parameters)
    errors = {}
    losses = []
    for number, of_step in enumerate(batches, start=1):
        plain.step(of_step)
        if number not in kept:
            continue
        ours = _flat(parameters)
        theirs = torch.frombuffer(bytearray(kept[number].read_bytes()), dtype=torch.float32)
        if len(theirs) != len(ours):
            raise ValueError(
                f"the job has {len(theirs)} weights, and Plain's optimizer has {len(ours)}"
            )
        errors[number] = float(torch.dist(ours, theirs) / torch.dist(ours, began_with))
        for parameter, values in zip(
            parameters, torch.split(theirs, [it.numel() for it in parameters]), strict=True
        ):
            parameter.detach().copy_(values.view_as(parameter))
        began_with = theirs
        if number in validated:
            losses.append(float(plain.validate()))
    return errors, losses


def undisturbed(
    recipe: Recipe, seed: int, dataset_size: int, sizes: list[list[int]], validated: list[int]
) -> list[float]:
    """Train without failures, and return the validation loss at the steps `validated`.

    `seed` fixes the order of the samples. `sizes` has the sizes of the job's batches in each step.
    A step of the job may have fewer samples while a group is missing. If this run made every step
    at full size, it would have either fewer steps or more samples than the job, and that alone
    moves the loss further than the order of the samples does.
    """
    plain = recipe.make()
    order = _shuffled(dataset_size, seed)
    losses = []
    for number, of_step in enumerate(sizes, start=1):
        plain.step([[next(order) for _ in range(size)] for size in of_step])
        if number in validated:
            losses.append(float(plain.validate()))
    return losses


def _flat(parameters: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([it.detach().flatten().float().cpu() for it in parameters])


def _shuffled(size: int, seed: int) -> Iterator[int]:
    generator = torch.Generator().manual_seed(seed)
    while True:
        yield from torch.randperm(size, generator=generator, device="cpu").tolist()

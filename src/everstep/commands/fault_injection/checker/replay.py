"""Trains in plain PyTorch: once on the batches that a job has committed, and then undisturbed.

The replay should arrive at the job's weights. An undisturbed run should arrive at a similar loss.

A Recipe is the user's file with a class `Plain`, which makes the training steps in plain PyTorch.
"""

from collections.abc import Iterator
from pathlib import Path

import torch

from . import snapshots
from .recipe import Recipe


def replay(
    recipe: Recipe,
    batches: list[list[list[int]]],
    weight_files: dict[int, Path],
    validation_steps: list[int],
) -> tuple[dict[int, float], list[float]]:
    """Train on the job's `batches`: for each step a list of batches, each a list of sample indices.

    `weight_files` maps the numbers of some steps to files with the job's weights after them. The
    `validation_steps` must be among those steps.

    Return the error at each step with a file, and the validation loss of the job's weights at the
    `validation_steps`. An error is the distance from the job's weights, divided by how far the
    weights have moved since the last comparison.
    """
    plain = recipe.make()
    parameters = snapshots.parameters_of(plain.optimizer)
    last_compared = _flat(parameters)
    errors = {}
    losses = []
    for number, of_step in enumerate(batches, start=1):
        plain.step(of_step)
        if number not in weight_files:
            continue
        replayed = _flat(parameters)
        recorded = snapshots.read(weight_files[number])
        if len(recorded) != len(replayed):
            raise ValueError(
                f"the job has {len(recorded)} weights, and Plain's optimizer has {len(replayed)}"
            )
        moved = torch.dist(replayed, last_compared)
        errors[number] = float(torch.dist(replayed, recorded) / moved)
        # The replay and the job round their sums differently, so they drift apart. After thousands
        # of steps, no limit could tell that drift from a mistake. So the replay continues from the
        # job's weights after each comparison.
        _load_flat(parameters, recorded)
        # It takes the job's optimizer state too. Otherwise the momentum would carry rounding errors
        # past the comparison, and in a training that amplifies them they would grow without bound.
        # The replay keeps its own learning-rate schedule throughout.
        _load_state(plain.optimizer, weight_files[number].with_suffix(snapshots.STATE_SUFFIX))
        last_compared = recorded
        if number in validation_steps:
            losses.append(float(plain.validate()))
    return errors, losses


def undisturbed(
    recipe: Recipe,
    seed: int,
    dataset_size: int,
    sizes: list[list[int]],
    validation_steps: list[int],
) -> list[float]:
    """Train without failures, and return the validation loss at the `validation_steps`.

    `seed` fixes the order of the samples. `sizes` has the sizes of the job's batches in each step.

    This run copies those sizes, because the job's steps may have fewer samples while a group is
    missing. With full steps throughout, this run would have either fewer steps or more samples than
    the job. That alone would change the loss more than the order of the samples does.
    """
    plain = recipe.make()
    order = _shuffled(dataset_size, seed)
    losses = []
    for number, of_step in enumerate(sizes, start=1):
        plain.step([[next(order) for _ in range(size)] for size in of_step])
        if number in validation_steps:
            losses.append(float(plain.validate()))
    return losses


def _load_state(optimizer: torch.optim.Optimizer, file: Path) -> None:
    tensors = snapshots.state_of(optimizer)
    recorded = snapshots.read(file)
    # If the sizes differ, Plain has another kind of optimizer than the job. The state is skipped
    # then, and the comparison of the weights reveals the mistake.
    if tensors and len(recorded) == sum(tensor.numel() for tensor in tensors):
        _load_flat(tensors, recorded)


def _flat(parameters: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([it.detach().flatten().float().cpu() for it in parameters])


def _load_flat(parameters: list[torch.Tensor], flat: torch.Tensor) -> None:
    pieces = torch.split(flat, [parameter.numel() for parameter in parameters])
    for parameter, values in zip(parameters, pieces, strict=True):
        parameter.detach().copy_(values.view_as(parameter))


def _shuffled(size: int, seed: int) -> Iterator[int]:
    generator = torch.Generator().manual_seed(seed)
    while True:
        yield from torch.randperm(size, generator=generator, device="cpu").tolist()

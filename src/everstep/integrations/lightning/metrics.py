"""Gives all groups the same `trainer.callback_metrics`, wherever something acts on them.

Each group computes its own metrics. They differ if they come from training batches, or if the
validation draws random numbers. But they name checkpoints, stop the training and lower the learning
rate, and all groups must do that alike. So EverstepStrategy gives them the values of the *first
group*, which has the job's main rank.
"""

import zlib
from collections.abc import Mapping
from typing import Any

import torch

from everstep.replica_groups.manager import Manager, engine_of


def share_metrics(manager: Manager, trainer: Any) -> None:
    """Replace this group's metrics by the first group's. All groups call this together."""
    metrics = trainer.callback_metrics
    own = _numbers_in(metrics)
    # A metric may be logged on rank 0 alone, so each value travels with a checksum of its name.
    pairs = [number for name, value in own.items() for number in (_checksum(name), value)]
    _, *first_pairs = engine_of(manager).numbers_of_first_group([len(own), *pairs])
    first = dict(zip(first_pairs[::2], first_pairs[1::2], strict=True))
    shared = {
        name: metrics[name].new_full(metrics[name].shape, first[_checksum(name)])
        for name, value in own.items()
        if first.get(_checksum(name), value) != value
    }
    metrics.update(shared)
    _replace_results(trainer, shared)


def _replace_results(trainer: Any, shared: Mapping[str, torch.Tensor]) -> None:
    """Replace the logged values too, since Lightning refills `callback_metrics` from them."""
    results = trainer._results
    is_within_batch = trainer._logger_connector._first_loop_iter is not None
    cache = "_forward_cache" if is_within_batch else "_computed"
    for _, result in results.valid_items():
        name, _ = results._forked_name(result, is_within_batch)
        if name in shared and results._get_cache(result, is_within_batch) is not None:
            setattr(result, cache, shared[name])


def metrics_of(trainer: Any) -> dict[str, float]:
    """Return the metrics for a rejoining group, which has missed the most recent validation."""
    return _numbers_in(trainer._logger_connector._callback_metrics)


def load_metrics(trainer: Any, metrics: Mapping[str, float]) -> None:
    device = trainer.strategy.root_device
    for name, value in metrics.items():
        trainer._logger_connector._callback_metrics[name] = torch.tensor(value, device=device)


def _numbers_in(metrics: Mapping[str, object]) -> dict[str, float]:
    return {
        name: value.item()
        for name, value in metrics.items()
        if isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_complex()
    }


def _checksum(name: str) -> int:
    return zlib.crc32(name.encode())

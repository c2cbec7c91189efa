"""Lets a wrapper pass for torch's DistributedDataParallel, without any of that class's machinery.

Scripts and libraries ask `isinstance` before they take `model.module` or enter `model.no_sync()`.
Some then go on to attributes of torch's class, which this file supplies.
"""

from typing import Any, NoReturn

import torch

from everstep.errors import ConfigError

_NO_JOIN = (
    "leave join() out, and draw the batches by an es.DistributedSampler: then an epoch ends in all "
    "groups after the same step"
)


class _NoReducer:
    """torch's pipelines and accelerate announce a backward pass here. Ours needs no such call."""

    def prepare_for_backward(self, _outputs: object) -> None:
        pass


class TorchsWrapper(torch.nn.parallel.DistributedDataParallel):
    """The base class of `es.DistributedDataParallel` and of its copies."""

    device_ids: Any = None
    reducer: Any = _NoReducer()
    require_backward_grad_sync = True
    require_forward_param_sync = True

    def __init__(self) -> None:
        torch.nn.Module.__init__(self)

    # torch's class overrides these, for its reducer and its process group.
    __getstate__ = torch.nn.Module.__getstate__
    __setstate__ = torch.nn.Module.__setstate__
    train = torch.nn.Module.train

    def join(self, *_: object, **__: object) -> NoReturn:
        """Always raise ConfigError: `join` is not supported."""
        raise ConfigError(_NO_JOIN)

    def join_hook(self, **_: object) -> NoReturn:
        raise ConfigError(_NO_JOIN)

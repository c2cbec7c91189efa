"""torch's own SyncBatchNorm without a real GPU: only its five kernels are supplied here."""

import functools

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules._functions import SyncBatchNorm as TorchsFunction


def _other_dimensions(x):
    return [0, *range(2, x.dim())]


def _along_channels(values, x):
    return values.view(1, -1, *[1] * (x.dim() - 2))


def _scale(invstd, weight, x):
    return _along_channels(invstd if weight is None else invstd * weight, x)


def _stats(x, eps):
    variance, mean = torch.var_mean(x, _other_dimensions(x), correction=0)
    return mean, (variance + eps).rsqrt()


def _gather_stats(x, means, invstds, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    shares = (counts / total).unsqueeze(1)
    mean = (shares * means).sum(0)
    variance = (shares * (invstds**-2 - eps + (means - mean) ** 2)).sum(0)
    if running_mean is not None:
        running_mean.data.lerp_(mean, momentum)
        running_var.data.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def _normalize(x, weight, bias, mean, invstd, eps):
    scaled = (x - _along_channels(mean, x)) * _scale(invstd, weight, x)
    return (scaled if bias is None else scaled + _along_channels(bias, x)).to(x.dtype)


def _backward_sums(gradient, x, mean, invstd, weight, *wanted):
    total = gradient.sum(_other_dimensions(x))
    with_input = (gradient * (x - _along_channels(mean, x))).sum(_other_dimensions(x))
    return total, with_input, with_input * invstd, total.clone()


def _backward(gradient, x, mean, invstd, weight, total, with_input, counts):
    count = counts.sum()
    slope = _along_channels(with_input * invstd**2 / count, x)
    centered = gradient - _along_channels(total / count, x) - (x - _along_channels(mean, x)) * slope
    return (centered * _scale(invstd, weight, x)).to(x.dtype)


@functools.cache
def supply_kernels(device_type):
    library = torch.library.Library("aten", "IMPL", device_type.upper())
    library.impl("batch_norm_stats", _stats)
    library.impl("batch_norm_gather_stats_with_counts", _gather_stats)
    library.impl("batch_norm_elemt", _normalize)
    library.impl("batch_norm_backward_reduce", _backward_sums)
    library.impl("batch_norm_backward_elemt", _backward)
    return library


class _OnCpu(nn.SyncBatchNorm):
    """torch's module refuses a CPU tensor, and its function does not."""

    def forward(self, x):
        group = self.process_group or dist.group.WORLD
        statistics = (self.running_mean, self.running_var, self.eps, self.momentum)
        return TorchsFunction.apply(x, self.weight, self.bias, *statistics, group, group.size())


def sync_batch_norm(channels, device, process_group=None):
    device_type = torch.device(device).type
    supply_kernels(device_type)
    layer = _OnCpu if device_type == "cpu" else nn.SyncBatchNorm
    return layer(channels, process_group=process_group, device=device)

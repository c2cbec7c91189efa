"""A configuration of torchtitan 0.4 or 0.5 that is small enough for a CPU."""

from dataclasses import dataclass

import torch
import torchtitan
from examples import torchtitan_recipe
from torchtitan.models.common.attention.attention import InnerAttention

IS_0_4 = torchtitan.__version__.startswith("0.4")
SEQUENCE = 16


class CpuAttention(InnerAttention):
    """torchtitan's own need a GPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q, k, v, **_):
        by_head = [it.transpose(0, 1) for it in (q, k, v)]
        attend = torch.nn.functional.scaled_dot_product_attention
        return attend(*by_head, is_causal=True, enable_gqa=True).transpose(0, 1)


def small_llama():
    config = torchtitan_recipe.llama(SEQUENCE)
    del config.model.layers[1:]
    config.model.layers[0].attention.inner_attention = CpuAttention.Config()
    config.activation_remat = None
    config.debug.seed = 1
    if IS_0_4:
        config.model.local_compile_regions = []
        config.training.mixed_precision_param = "float32"
        config.training.disable_cuda_graphs = True
    else:
        config.model.local_compile.regions = []
        config.precision.param_dtype = "float32"
        config.training.disable_accelerator_graphs = True
    return config

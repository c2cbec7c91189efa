"""accelerate turns DeepSpeed and FSDP on only for GPUs. This makes it do so for CPUs."""

import torch
import transformers.training_args
from accelerate.state import AcceleratorState, DistributedType, PartialState


def allow_sharding_on_cpus():
    transformers.training_args.is_torch_bf16_gpu_available = lambda: True
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    PartialState.set_device = lambda self: setattr(self, "device", torch.device("cpu"))
    create = AcceleratorState.__init__

    def create_with_fsdp(self, *args, **kwargs):
        create(self, *args, **kwargs)
        if kwargs.get("fsdp_plugin"):
            self.fsdp_plugin = kwargs["fsdp_plugin"]
            self.distributed_type = PartialState().distributed_type = DistributedType.FSDP

    AcceleratorState.__init__ = create_with_fsdp

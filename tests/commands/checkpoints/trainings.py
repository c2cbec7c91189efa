"""Models and directories for the tests here."""

import struct
from json import loads

import torch
from torch import nn

# This trains `model`, which the lines before it have made, and stores the last step.
TRAIN = """
    optimizer = torch.optim.Adam(model.parameters())
    objects = {"model": model, "optimizer": optimizer, **globals().get("others", {})}
    memory = es.MemoryCheckpointer(objects, directory=DIRECTORY)
    for _ in memory.steps(STEPS):
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.grad = torch.ones_like(parameter)
        optimizer.step()
"""


def training(setup, *, after="", steps=3, directory="resume"):
    head = """
    from torch import nn
    from tests.commands.checkpoints.trainings import *
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    """
    return f"{head}DIRECTORY, STEPS = {directory!r}, {steps}{setup}{TRAIN}{after}"


class Net(nn.Module):
    """It has tied weights, buffers, several dtypes, and a layer of its own named `module`."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(600, 512)
        self.module = nn.BatchNorm1d(3)
        self.narrow = nn.Linear(3, 1).bfloat16()
        self.head = nn.Linear(512, 600, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("transposed", torch.rand(2, 3).t())
        self.register_buffer("empty", torch.zeros(0, 2, dtype=torch.bool))


class Transparent(nn.Module):
    """Like Megatron's wrappers, this has the keys of the module within it."""

    def __init__(self, module):
        super().__init__()
        self.module = module

    def state_dict(self, **options):
        return self.module.state_dict(**options)

    def load_state_dict(self, state, **options):
        return self.module.load_state_dict(state, **options)


def with_adapters(*names):
    """Return a frozen layer with LoRA adapters, which has the keys that PEFT gives it."""
    layer = nn.ModuleDict({"base_layer": nn.Linear(1, 1).requires_grad_(False)})
    for kind in ("lora_A", "lora_B"):
        layer[kind] = nn.ModuleDict({name: nn.Linear(1, 1, bias=False) for name in names})
    return layer


def flip_byte(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def read_safetensors(path):
    """Follow the format's specification. An extra test uses the library itself."""
    data = path.read_bytes()
    (length,) = struct.unpack_from("<Q", data)
    header, body = loads(data[8 : 8 + length]), data[8 + length :]
    assert header.pop("__metadata__") == {"format": "pt"}
    dtypes = {"F32": torch.float32, "BF16": torch.bfloat16, "I64": torch.int64, "BOOL": torch.bool}
    tensors = {}
    for key, entry in header.items():
        start, stop = entry["data_offsets"]
        dtype = dtypes[entry["dtype"]]
        assert (8 + length + start) % dtype.itemsize == 0
        raw = torch.tensor(list(body[start:stop]), dtype=torch.uint8)
        tensors[key] = raw.view(dtype).view(entry["shape"])
    return tensors

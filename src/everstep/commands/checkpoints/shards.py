"""Writes a state as several safetensors files, with the index that transformers reads.

The files' names and the division among them follow the rule of `huggingface_hub`.
"""

import contextlib
import json
import os
import re
from collections.abc import Mapping

import torch

from everstep.commands.checkpoints import formats
from everstep.commands.checkpoints.progress import Progress
from everstep.storage.file_system import Storage

_INDEX = ".index.json"
_NUMBERS = re.compile(r"-\d{5}-of-\d{5}")


def write(
    storage: Storage, name: str, state: Mapping[str, object], progress: Progress, bytes_max: int
) -> None:
    """Write the shards and then their index, or only the file `name` if one shard suffices."""
    tensors = formats.named_tensors(state)
    shards = _divide(tensors, bytes_max)
    if len(shards) == 1:
        formats.write_safetensors(storage, name, tensors, progress)
        return
    stem, ending = os.path.splitext(name)
    files: dict[str, str] = {}
    with contextlib.ExitStack() as on_failure:
        for number, shard in enumerate(shards, 1):
            file = f"{stem}-{number:05}-of-{len(shards):05}{ending}"
            formats.write_safetensors(storage, file, shard, progress)
            on_failure.callback(storage.delete, file)
            files |= dict.fromkeys(shard, file)
        index = {"metadata": {"total_size": formats.tensor_bytes(tensors)}, "weight_map": files}
        data = json.dumps(index, indent=2).encode()
        storage.create(name + _INDEX, lambda: [data], len(data))
        on_failure.pop_all()


def is_file_of(file: str, name: str) -> bool:
    """Return whether an export to `name` may write this file, with or without shards."""
    return name in (file, file.removesuffix(_INDEX), _NUMBERS.sub("", file))


def _divide(tensors: Mapping[str, torch.Tensor], bytes_max: int) -> list[dict[str, torch.Tensor]]:
    """Fill one shard after another, in the order of the keys. A larger tensor gets its own."""
    shards = []
    current: dict[str, torch.Tensor] = {}
    current_bytes = 0
    for key, tensor in tensors.items():
        if tensor.nbytes > bytes_max:
            shards.append({key: tensor})
            continue
        if current_bytes + tensor.nbytes > bytes_max:
            shards.append(current)
            current, current_bytes = {}, 0
        current[key] = tensor
        current_bytes += tensor.nbytes
    return [*shards, current] if current else shards

"""Makes torch's private `_StorageInfo`, which says where a value lies in a checkpoint's files.

train/checkpoints/dcp_format.py needs it to write the index of a checkpoint.
"""

import importlib


def checkpoint_place(file: str, offset: int, length: int) -> object:
    """Return what torch.distributed.checkpoint's `.metadata` holds for these bytes of a file.

    The class is private, but every reader of the format unpickles it to find a value.
    """
    filesystem = importlib.import_module("torch.distributed.checkpoint.filesystem")
    return filesystem._StorageInfo(file, offset, length)

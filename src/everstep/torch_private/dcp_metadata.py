"""Has the private names of torch that the index of a checkpoint, `.metadata`, is made with.

replica_groups/checkpoints/dcp_format.py needs them to write and to read that index.
"""

from torch.distributed.checkpoint.filesystem import _StorageInfo

# The pickle of an index names these, as (module, name). They are therefore part of torch's format.
PRIVATE_INDEX_NAMES = frozenset(
    {
        ("torch.distributed.checkpoint.filesystem", "_StorageInfo"),
        ("torch.serialization", "_get_layout"),
    }
)


def checkpoint_place(file: str, offset: int, length: int) -> object:
    """Return what torch.distributed.checkpoint's `.metadata` holds for these bytes of a file.

    The class is private, but every reader of the format unpickles it to find a value.
    """
    return _StorageInfo(file, offset, length)

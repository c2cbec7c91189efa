"""Reads a stored checkpoint in a single process, for `es.MemoryCheckpointer.read()`."""

import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from everstep.core.memory.parts import PartId
from everstep.errors import ConfigError
from everstep.logs import announce
from everstep.memory.merge import merge_ranks
from everstep.storage import directory as names
from everstep.storage.files import DamagedFile, map_part, read_record

log = logging.getLogger("everstep")


def read_stored(
    path: str, name: str, objects: Collection[str] | None, rank: int | None
) -> dict[str, Any]:
    folder = Path(path)
    if names.parse_folder_name(folder.name) is None:
        folder = _newest_in(names.Directory(names.stage_path(path, name)))
    parsed = names.parse_folder_name(folder.name)
    assert parsed is not None
    _, checkpoint = parsed
    announce(log, "reading step %s from %s", f"{checkpoint.step:,}", folder)

    def file_of(part: PartId) -> memoryview:
        return map_part(folder / names.file_name(part), names.full_name(part))

    try:
        # Each rank has a file with the state that only it has. The state that the ranks share is
        # divided among `slices` further files.
        slices = read_record(folder / names.RECORD, names.CheckpointRecord).slices
        shared = [file_of(PartId(checkpoint, index, slices)) for index in range(slices)]
        return merge_ranks(
            lambda each: [file_of(PartId(checkpoint, each)), *shared],
            checkpoint.world_size,
            names=objects,
            rank=rank,
        )
    except (DamagedFile, FileNotFoundError) as error:
        raise ConfigError(f"{error}. Pass the folder of another checkpoint") from None


def _newest_in(directory: names.Directory) -> Path:
    if not directory.path.is_dir():
        raise ConfigError(f"there is no directory {directory.path}")
    if checkpoints := directory.checkpoints():
        return directory.folder(checkpoints[0])
    others = sorted(it for it in os.listdir(directory.path) if not it.startswith("."))
    raise ConfigError(
        f"{directory.path} has no complete checkpoint, but {', '.join(others[:5]) or 'nothing'}. "
        "Pass the `directory` and `name` of the training's es.MemoryCheckpointer"
    )

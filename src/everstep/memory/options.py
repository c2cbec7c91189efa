"""The arguments that es.MemoryCheckpointer and the trainers' adapters have in common."""

import dataclasses
import os

from everstep.errors import ConfigError
from everstep.settings.checks import check_count, check_duration, check_name
from everstep.storage.directory import parse_folder_name, stage_path

STEPS_MAX = 1 << 48
NAME_CHARS_MAX = 100
WRITE_EVERY_S = 1800.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """The validated options of one checkpointer. Create this with `checked`."""

    every_steps: int | None
    name: str
    # This is the absolute path for the stage of this name, or "".
    directory: str
    write_every_s: float

    @classmethod
    def checked(
        cls,
        *,
        every_steps: int | None = None,
        name: str = "",
        directory: str | os.PathLike[str] | None = None,
        write_every_s: float = WRITE_EVERY_S,
    ) -> "Options":
        """Raise ConfigError for a wrong argument."""
        if every_steps is not None:
            check_count("every_steps", every_steps, 1, STEPS_MAX)
        if name != "":
            check_name("name", str(name), NAME_CHARS_MAX)
        check_duration("write_every_s", write_every_s)
        path = "" if directory is None else local_path(directory)
        if parse_folder_name(os.path.basename(path)):
            raise ConfigError(f"directory={path!r} is a single checkpoint: pass its parent")
        return cls(
            every_steps=every_steps,
            name=str(name),
            directory=path and stage_path(path, str(name)),
            write_every_s=write_every_s,
        )


def local_path(directory: object) -> str:
    """Return the absolute path. Raise ConfigError for a URL, or anything else that is no path."""
    path = os.fspath(directory) if isinstance(directory, os.PathLike) else directory
    if not isinstance(path, str) or not path.strip() or "://" in path or not path.isprintable():
        raise ConfigError(
            f"directory={directory!r} must be a path on a file system that all nodes have mounted"
        )
    return os.path.abspath(os.path.expanduser(path))

"""Recognizes the exception of a `torch.load` whose file a kill has truncated.

`torch.save` writes in place. After a kill within it, every start of the script fails to load the
file, while the weights may still be in memory. torch's error names neither file nor cause, so the
worker prints advice below the script's traceback.
"""

import os

from everstep.settings.worker_environment import memory_server_address

# torch's files are zip archives, which begin with these bytes, and have their index at the end.
_ZIP_START = b"PK\x03\x04"
_ADVICE = (
    "{path} is truncated: a kill or a full disk interrupted torch.save(), or the save is still in "
    "progress. {remedy}. To prevent this, save under another name and rename: "
    'new = f"{{path}}.{{rank}}.new"; torch.save(state, new); os.replace(new, path)'
)
_WITH_GROUPS = (
    "Do not stop the job, since the running groups hold the weights. Move the file away, or put an "
    "older one in its place: this group then rejoins at its next attempt, or after `everstep "
    "restart GROUP`, and copies their weights"
)
_WITHOUT_GROUPS = (
    "Move the file away, or put an older one in its place. With in-memory checkpoints, load it only "
    "if memory.restore() returns False: a restart then does not need the file"
)


def advice_on_truncated_checkpoint(error: BaseException) -> str:
    """Return what to tell the user, or "" unless `torch.load` has raised this for such a file."""
    # These imports would slow down the start of every worker.
    import traceback

    from everstep.storage.damaged_files import is_damaged_zip

    for frame, _ in traceback.walk_tb(error.__traceback__):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) != (
            "torch.serialization",
            "load",
        ):
            continue
        # The script has passed either a path or an open file.
        given = frame.f_locals.get("f")
        path = given if isinstance(given, os.PathLike) else getattr(given, "name", given)
        if not isinstance(path, str | os.PathLike) or not os.path.isfile(path):
            return ""
        try:
            with open(path, "rb") as file:
                is_cut = _ZIP_START.startswith(file.read(4)) and is_damaged_zip(file)
        except OSError:
            return ""
        remedy = _WITHOUT_GROUPS if memory_server_address() else _WITH_GROUPS
        return _ADVICE.format(path=os.path.abspath(path), remedy=remedy) if is_cut else ""
    return ""

"""Checks the `directory` of an es.MemoryCheckpointer, and gives it one spelling."""

import errno
import hashlib
import os
import re
import urllib.parse

from everstep.errors import ConfigError

STAGE_PREFIX = "stage-"
# A stage whose folder would have a longer name gets a hash between the two ends of its own name.
# The end has room for the number of a later loop (later_loops.py). This is a stored format.
FILE_NAME_BYTES_MAX = 255
START_CHARS = 6
END_CHARS = 12

# `pathlib.Path("s3://bucket")` has only one slash left.
_URL_AS_PATH = re.compile(r"(?P<parents>.*?/)??(?P<protocol>[a-z][a-z0-9+]+):/(?P<rest>[^/].*)")
_PROTOCOL = re.compile(r"^[A-Za-z][A-Za-z0-9+]+://")


def checked_location(directory: object) -> str:
    """Return a URL or an absolute path. Raise ConfigError if `directory` is neither."""
    path = os.fspath(directory) if isinstance(directory, os.PathLike) else directory
    if not isinstance(path, str) or not path.strip() or not path.isprintable():
        raise ConfigError(
            f"directory={directory!r} must be a URL such as s3://bucket/run, or a path on a file "
            "system that all nodes have mounted"
        )
    path = _PROTOCOL.sub(lambda it: it[0].lower(), path)
    path = _restored_url(path).removeprefix("file://")
    if not is_url(path):
        return os.path.abspath(os.path.expanduser(path))
    if path.rstrip("/").endswith(":"):
        raise ConfigError(f"directory={directory!r} names no bucket")
    return path.rstrip("/")


def _restored_url(path: str) -> str:
    """Return the URL that this path was before `Path` joined its two slashes, or else the path.

    Release 0.8 took it for a local folder. If that has checkpoints, the training continues there.
    """
    found = None if is_url(path) else _URL_AS_PATH.fullmatch(path)
    if found is None or not _is_protocol(found["protocol"]) or _has_checkpoints(path):
        return path
    slash = "/" if found["protocol"] == "file" else ""
    url = f"{found['protocol']}://{slash}{found['rest']}"
    if found["parents"]:
        raise ConfigError(
            f"directory={path!r} is a URL that was made into an absolute path. Pass {url!r} as it is"
        )
    return url


def is_url(location: str) -> bool:
    return "://" in location


def stage_path(location: str, name: str) -> str:
    """Return where the checkpointer of this name stores its checkpoints."""
    if not name:
        return location
    folder = STAGE_PREFIX + urllib.parse.quote(name, safe="")
    path = os.path.join(location, folder)
    # A bucket takes longer names, even if it is mounted. Earlier releases have stored them there.
    if len(folder) <= FILE_NAME_BYTES_MAX or is_url(location) or _may_exist(path):
        return path
    digest = hashlib.sha256(name.encode()).hexdigest()[:16]
    return stage_path(location, f"{name[:START_CHARS]}~{digest}~{name[-END_CHARS:]}")


def _may_exist(path: str) -> bool:
    try:
        os.stat(path)
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENAMETOOLONG)
    return True


def _is_protocol(name: str) -> bool:
    import fsspec  # type: ignore[import-untyped]

    return name in fsspec.available_protocols() or name in fsspec.registry


def _has_checkpoints(path: str) -> bool:
    """Return whether a local folder, or that of one of its stages, has any checkpoint."""
    try:
        names = os.listdir(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    stages = (os.path.join(path, it) for it in names if it.startswith(STAGE_PREFIX))
    is_checkpoint = "checkpoint.jsonl" in names
    return is_checkpoint or any("step-" in it for it in names) or any(map(_has_checkpoints, stages))

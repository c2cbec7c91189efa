"""Reads and writes the file in `--discovery-dir`, through which new machines find a running job.

The file lists some live nodes of a job with failover, and only says where to ask. Whoever answers
there must still prove the job's token, id and endpoint. So the file holds no secret, and it does no
harm when it is outdated.
"""

import hashlib
import os
import posixpath
from typing import Any

import msgspec

from everstep.core.types import host_and_port
from everstep.errors import ConfigError

# Any living node leads to the job, so the file does not grow with the job.
NODES_MAX = 16
# No more than this is read of a file, whatever somebody has put in its place.
BYTES_MAX = 1 << 16
PORT_MAX = 65535


class NodesFileFailed(Exception):
    """The file cannot be read or written at the moment."""


class _Content(msgspec.Struct, kw_only=True):
    # These two tell people whose file it is.
    job: str = ""
    endpoint: str = ""
    nodes: tuple[str, ...]


class NodesFile:
    """One job's file. `read` and `write` take as long as the storage does."""

    def __init__(self, folder: str, job_id: str, endpoint: str) -> None:
        self._job_id = job_id
        self._endpoint = endpoint
        # Many jobs have the id `default`, and may share the folder.
        digest = hashlib.sha256(msgspec.json.encode([job_id, endpoint.lower()])).hexdigest()[:16]
        self.url = posixpath.join(folder, f"everstep-nodes-{digest}.json")
        self._storage_class: Any = None

    def check_protocol(self) -> None:
        """Raise ConfigError if fsspec cannot serve this kind of URL. The storage is not asked."""
        import fsspec  # type: ignore[import-untyped]

        protocol, _ = fsspec.core.split_protocol(self.url)
        try:
            fsspec.get_filesystem_class(protocol)
        except (ValueError, ImportError) as error:
            raise ConfigError(
                f"--discovery-dir cannot be at {protocol}:// ({error}): install fsspec's package for "
                "it, or give a directory that all nodes share"
            ) from error

    def read(self) -> tuple[str, ...]:
        """Return the nodes' addresses, or none if there is no file. Raises NodesFileFailed."""
        try:
            storage, path = self._locate()
            storage.invalidate_cache()
            data = storage.cat_file(path, start=0, end=BYTES_MAX)
            nodes = msgspec.json.decode(data, type=_Content).nodes[:NODES_MAX]
            for address in nodes:
                _, port = host_and_port(address)
                if not 0 < port <= PORT_MAX or not address.isprintable():
                    raise ValueError(f"{address!r} is not host:port")
        except FileNotFoundError:
            return ()
        except Exception as error:
            # Catch everything, since each fsspec backend has its own exception classes.
            raise self._failure("read", error) from error
        return nodes

    def write(self, nodes: tuple[str, ...]) -> None:
        """Replace the list. Raises NodesFileFailed.

        The file is written in place, since not every storage can rename. A reader that meets half
        of it fails, and tries again.
        """
        content = _Content(job=self._job_id, endpoint=self._endpoint, nodes=nodes)
        try:
            storage, path = self._locate()
            # On an object store, `makedirs` would create a mistyped bucket.
            if getattr(storage, "local_file", False):
                os.makedirs(posixpath.dirname(path), exist_ok=True)
            storage.pipe_file(path, msgspec.json.encode(content) + b"\n")
        except Exception as error:
            # As in `read`, the backend may raise anything.
            raise self._failure("written", error) from error

    def _locate(self) -> tuple[Any, str]:
        # fsspec is imported late, since an agent without --discovery-dir does not need it here.
        import fsspec

        storage, path = fsspec.core.url_to_fs(self.url)
        self._storage_class = type(storage)
        return storage, path

    def _failure(self, verb: str, error: Exception) -> NodesFileFailed:
        # A client reads its credentials only once, and they may have expired.
        if self._storage_class is not None:
            self._storage_class.clear_instance_cache()
        return NodesFileFailed(f"{self.url} cannot be {verb} ({type(error).__name__}: {error})")

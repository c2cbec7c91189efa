"""Saves the node addresses of each job with failover in a file on this machine.

The file lets a restarted agent (`everstep run`), or `everstep status`, find the job even if the
node at `--rdzv-endpoint` is dead. An agent can do without the file: the agent that leads keeps
polling the addresses of lost nodes, and so finds a new agent there (core/failover/raft_cluster.py).
"""

import contextlib
import hashlib
from pathlib import Path

import msgspec

from everstep.errors import ConfigError
from everstep.link.discovery import local_lighthouses

JOBS_MAX = 50


class KnownNodes(msgspec.Struct, frozen=True, kw_only=True):
    """The last known addresses of one job's nodes, each as host:port."""

    job_id: str
    # The addresses that were given as `--rdzv-endpoint`.
    endpoints: tuple[str, ...]
    # The addresses of the agents that elect who runs the lighthouse.
    voters: tuple[str, ...] = ()
    # The addresses of a few more nodes, in case all voters are replaced while this machine is off.
    others: tuple[str, ...] = ()
    # True if the job uses the token from `local_lighthouses.own_token`.
    has_own_token: bool = False
    # If the training is complete, this is the id of the Raft cluster that ran it, and otherwise "".
    # The next agent here does not join that cluster, whose last agents may still be ending.
    finished_with: str = ""


def remember(known: KnownNodes) -> None:
    """Replace the job's file with `known`. Raises ConfigError if it cannot be written."""
    path = _path(known.job_id, known.endpoints)
    local_lighthouses.write_file(path, msgspec.json.encode(known))
    for old in local_lighthouses.newest_files("*.nodes")[JOBS_MAX:]:
        old.unlink(missing_ok=True)


def recall(job_id: str, endpoints: tuple[str, ...]) -> KnownNodes:
    """Return the job's saved addresses. Without a readable file, the result has no voters."""
    with contextlib.suppress(ConfigError):
        if (known := local_lighthouses.read_json(_path(job_id, endpoints), KnownNodes)) is not None:
            return known
    return KnownNodes(job_id=job_id, endpoints=endpoints)


def last_seen_at(url: str, job_id: str) -> KnownNodes | None:
    """Return the saved nodes of a running job with this id, if one of them is at `url`.

    `url` may list several URLs with commas.
    """
    addresses = {each.removeprefix("http://") for each in url.split(",")}
    # If the folder is unusable, no agent can have written into it.
    with contextlib.suppress(ConfigError):
        for path in local_lighthouses.newest_files("*.nodes"):
            known = local_lighthouses.read_json(path, KnownNodes)
            if known is None or known.job_id != job_id:
                continue
            # When a job ends, its file stays, but its voters are removed from it.
            is_running = bool(known.voters)
            if is_running and addresses & {*known.endpoints, *known.voters}:
                return known
    return None


def _path(job_id: str, endpoints: tuple[str, ...]) -> Path:
    digest = hashlib.sha256(msgspec.json.encode([job_id, endpoints])).hexdigest()[:16]
    return local_lighthouses.path_in_folder(f"{digest}.nodes")

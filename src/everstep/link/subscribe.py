"""Subscribe to what happens in a job: the failure notices, or every event. Settings as the Manager's.

    with everstep.subscribe_failures() as failures:
        for event in failures:
            print(event.member, event.cause, event.evidence)

The stream informs; it never aborts anything (only a round's Notice, on the members' own links, does that).
"""

import datetime
from collections.abc import Collection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec

from everstep.core.commands import option_words
from everstep.core.status.events import EventKind, JobEvent
from everstep.errors import ConfigError
from everstep.link import local_lighthouses
from everstep.link.auth import Credentials
from everstep.link.dial import LinkTarget
from everstep.link.local_lighthouses import LocalLighthouse
from everstep.link.operate import Subscription
from everstep.settings.config import manager_settings

# `everstep events --json` has them
NOT_SHOWN = ("kind", "job_id", "cursor", "at", "snapshot", "stacks")


def subscribe_events(
    *,
    lighthouse: str | None = None,
    job_id: str | None = None,
    token_file: str | Path | None = None,
    after: str = "",
    follow: bool = True,
    kinds: Collection[EventKind] | None = None,
    connect_timeout_s: float = 30.0,
) -> Subscription:
    """A Subscription to this job's events; open it with `with`, then iterate, `async for`, or call `next(timeout_s)`.

    `after`: a cursor to go on from, "oldest" for all that the lighthouse keeps, or "" for the state now (one `resync`
    event) and what follows. `follow=False` ends after what is kept. `kinds` selects. Raises ConfigError; see
    Subscription for the rest.
    """
    where = target(
        lighthouse=lighthouse,
        job_id=job_id,
        token_file=token_file,
        connect_timeout_s=connect_timeout_s,
    )
    return Subscription(where, after=after, follow=follow, kinds=kinds)


def subscribe_failures(**where: Any) -> Subscription:
    """Only the failure notices: one `member-failed` for each member that evidence speaks against, and `resync` marks.

    A graceful leave is not among them. The arguments are those of `subscribe_events`, but for `kinds`.
    """
    return subscribe_events(kinds={EventKind.MEMBER_FAILED, EventKind.RESYNC}, **where)


def target(
    *,
    lighthouse: str | None = None,
    job_id: str | None = None,
    token_file: str | Path | None = None,
    tls_ca: str | Path | None = None,
    connect_timeout_s: float = 10.0,
) -> LinkTarget:
    """The lighthouse and the job, from these arguments and, where they are None, from the environment.

    Else it is the lighthouse of this user's `everstep run` on this machine, if there is one.
    """
    settings = manager_settings(
        lighthouse=lighthouse,
        job_id=job_id,
        token_file=token_file,
        tls_ca=tls_ca,
        replica_group_id="0",
        connect_timeout_s=connect_timeout_s,
    )
    url, job, token = settings.lighthouse, settings.job_id, settings.token
    here = _local(url, job_id) if token is None or url is None else None
    if here is not None:
        url, token = url or here.url, token or local_lighthouses.own_token().encode()
        job = here.job_id if job == "default" else job
    if url is None:
        last = "`everstep report FILE` shows how the last one ended"
        raise ConfigError(
            f"which lighthouse? No job of yours runs here ({last}): set EVERSTEP_LIGHTHOUSE, or give host:port"
        )
    return LinkTarget(
        url=url,
        credentials=Credentials(job_id=job, token=token),
        connect_timeout_s=settings.connect_timeout_s,
        tls_ca=settings.tls_ca,
        token_file=settings.token_file,
    )


def _local(url: str | None, job_id: str | None) -> LocalLighthouse | None:
    if url is not None:
        return local_lighthouses.find(url)
    found = local_lighthouses.running(job_id)
    if len(found) > 1:
        jobs = "; ".join(
            option_words(lighthouse=urlsplit(here.url).netloc, job=here.job_id) for here in found
        )
        raise ConfigError(f"{len(found)} jobs run here; say which: {jobs}")
    return found[0] if found else None


def line(event: JobEvent) -> str:
    """An event as one line for people: local time, what, and whatever applies to it but stacks."""
    when = datetime.datetime.fromtimestamp(event.at).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    words = []
    for name, value in msgspec.to_builtins(event).items():
        if name not in NOT_SHOWN:
            called = "group" if name == "replica_id" else name.replace("_", " ")
            words.append(
                f"{called} {', '.join(value) if isinstance(value, list | tuple) else value}"
            )
    return "  ".join([when, event.kind.value, *words])

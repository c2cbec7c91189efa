"""Subscribes to what happens in a job: its failures, or every event.

    with everstep.subscribe_failures() as failures:
        for event in failures:
            print(event.member, event.cause, event.evidence)

The lighthouse and the job are found by the same settings as for the Manager. The events are only
information, and never abort a step. Each Manager learns of failures over its own connection.
"""

import datetime
from collections.abc import Collection
from pathlib import Path
from typing import Any

import msgspec

from everstep.core.events import EventKind, JobEvent
from everstep.core.status.event_sentences import is_warning, sentence
from everstep.core.status.explanation import one_line
from everstep.errors import ConfigError
from everstep.link import local_jobs
from everstep.link.api.subscription import Subscription
from everstep.link.discovery import known_nodes, local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import job_token, manager_settings, named_job

# The function `line` omits these fields from an event's details. `everstep events --json` has them.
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
    """Return a Subscription to this job's events.

    Open it with `with`. Then iterate it, use `async for`, or call `next(timeout_s)`.

    `after` is the starting point: a cursor, "oldest" for all events that the lighthouse has stored,
    or "" for the current state (one `resync` event) and all later events. With `follow=False` it
    ends after the stored events. `kinds` selects which events are returned.

    Raises ConfigError for an invalid argument. See Subscription for connection errors.
    """
    where = target(
        lighthouse=lighthouse,
        job_id=job_id,
        token_file=token_file,
        connect_timeout_s=connect_timeout_s,
    )
    return Subscription(where, after=after, follow=follow, kinds=kinds)


def subscribe_failures(**where: Any) -> Subscription:
    """Return a Subscription to this job's failures only.

    It yields one `member-failed` event for each group that appears to have failed, and the `resync`
    events. A group that leaves gracefully is not reported. The arguments are those of
    `subscribe_events`, except for `kinds`.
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
    """Return the lighthouse and the job to talk to.

    An argument that is None is taken from the environment. If neither names a lighthouse, this
    looks for a *local* one: a lighthouse that this user has started on this
    machine. Raises ConfigError if there is none, or if several match.
    """
    # The Manager's settings require a group name. Any name will do, since it is not used here.
    settings = manager_settings(
        lighthouse=lighthouse,
        job_id=job_id,
        token_file=token_file,
        tls_ca=tls_ca,
        replica_group_id="0",
        connect_timeout_s=connect_timeout_s,
    )
    url = settings.lighthouse
    is_lighthouse_given = bool(url)
    token = settings.token
    token_path = settings.token_file
    # If the user has named no job, `job` is "default" and `given_job` is None.
    job = settings.job_id
    given_job = named_job(job_id)
    # For each local lighthouse, the agent has left a file with its address and its job, and with
    # where to find its token. That file fills in what the user has not given.
    lacks_token_or_url = token is None or url is None
    local = _find_local_lighthouse(url, given_job) if lacks_token_or_url else None
    if local is not None:
        # If the user has given neither token nor address, use the token file of the job found here.
        if token is None and url is None and local.token_file and not local.is_separate:
            token_path = Path(local.token_file)
            token = job_token(token_file=token_path)
        url = url or local.url
        # A private lighthouse is one that listens on loopback only.
        if token is None and local.is_private:
            token = local_lighthouses.token_of(local)
        job = local.job_id if job == "default" else job
    if url is None:
        which = f"named {given_job}" if given_job else "of yours"
        raise ConfigError(
            f"no job {which} is running here. `everstep jobs` lists those that have ended. For a "
            "job on another machine, pass --lighthouse HOST:PORT or set EVERSTEP_LIGHTHOUSE"
        )
    # A job with failover leaves its nodes' addresses in a file on this machine.
    known = known_nodes.last_seen_at(url, job) if is_lighthouse_given else None
    if known is not None:
        # The node that the user named may be dead, so add the job's others.
        voter_urls = [f"http://{voter}" for voter in known.voters]
        url = ",".join(dict.fromkeys([*url.split(","), *voter_urls]))
        if token is None and known.has_own_token:
            token = local_lighthouses.own_token().encode()
    return LinkTarget(
        url=url,
        credentials=Credentials(job_id=job, token=token),
        connect_timeout_s=settings.connect_timeout_s,
        tls_ca=settings.tls_ca,
        token_file=token_path,
    )


def _find_local_lighthouse(url: str | None, job_id: str | None) -> LocalLighthouse | None:
    """Return the local lighthouse at `url`. If `url` is None, return the one that serves `job_id`.

    A `job_id` of None matches every job. Raises ConfigError if several lighthouses match.
    """
    if url is not None:
        return local_lighthouses.find(url)
    found = local_jobs.running(job_id)
    if len(found) > 1:
        choices = "".join(f"\n  {local_jobs.how_to_name(local, found)}" for local in found)
        raise ConfigError(f"{len(found)} jobs are running here; specify one:{choices}")
    return found[0] if found else None


def sentence_line(event: JobEvent) -> str:
    """Return an event as a line in the log's format, or "" if it needs no line of its own."""
    text = sentence(event)
    if not text:
        return ""
    when = datetime.datetime.fromtimestamp(event.at).isoformat(" ", timespec="milliseconds")
    level = "WARNING" if is_warning(event) else "INFO"
    return f"{when.replace('.', ',')} {level} {one_line(text)}"


def line(event: JobEvent) -> str:
    """Return an event as one line of fields: its local time, its kind and its details."""
    when = datetime.datetime.fromtimestamp(event.at).isoformat(" ", timespec="milliseconds")
    words = []
    for name, value in msgspec.to_builtins(event).items():
        if name not in NOT_SHOWN:
            label = "group" if name == "replica_id" else name.replace("_", " ")
            shown = ", ".join(map(str, value)) if isinstance(value, list | tuple) else value
            words.append(f"{label} {shown}")
    return one_line("  ".join([when, event.kind.value, *words]))

"""Runs the job's lighthouse on a thread of the agent, if no separate lighthouse is given.

An embedded lighthouse dies with its agent. The next lighthouse rebuilds its view of the job from
what the clients report. When the job ends, its dashboard is saved for `everstep report`.

This file also chooses the job's default token, and the URL by which workers reach the lighthouse.
"""

import contextlib
import dataclasses
import logging
import socket
import time
from collections.abc import Iterator
from urllib.parse import quote, urlsplit

from everstep.core.commands import everstep_command
from everstep.core.types import joined
from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.launcher.config.automatic_groups import leaving_on_signals
from everstep.launcher.config.option_table import LIGHTHOUSE_LIMITS
from everstep.launcher.config.settings import JobSettings
from everstep.lighthouse.app import Lighthouse
from everstep.lighthouse.failover import FailoverNode
from everstep.lighthouse.own_port import CannotListen
from everstep.link.discovery import local_lighthouses
from everstep.link.discovery.local_lighthouses import LocalLighthouse
from everstep.link.operate import job_report
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from everstep.settings.hosts import is_loopback

# How long a finished agent waits for the other nodes to learn of the end and disconnect.
DISCONNECT_TIMEOUT_S = 5.0
# How long a finished node keeps its lighthouse up for nodes that still work. torchrun also waits
# for the other nodes at its exit.
LINGER_TIMEOUT_S = 300.0
# How long a node that does not know its own address waits for another node to connect to it.
FIRST_CONTACT_TIMEOUT_S = 30.0
POLL_S = 0.02

# A lighthouse that runs in this agent or, under failover, may do so later.
Hosted = Lighthouse | FailoverNode

log = logging.getLogger("everstep.launcher")


def with_token(settings: JobSettings) -> JobSettings:
    """Return the settings with a default token, if none is given and the lighthouse is local.

    A lighthouse is *local* if one of this user's agents runs it on this machine, on loopback.
    Without a token, any user of the machine could end the job. The default token is in a file that
    only this user can read (link/discovery/local_lighthouses.py). So a group that the user starts
    by hand finds the token too, and can join the job. Raises ConfigError, and
    LighthouseUnreachable if a separate lighthouse on this machine does not start in time.
    """
    endpoints = settings.endpoints
    if settings.token is not None:
        return settings
    if endpoints.is_lighthouse_in_an_agent:
        is_local = is_loopback(endpoints.lighthouse_bind)
        token = local_lighthouses.own_token().encode() if is_local else None
    else:
        url = endpoints.lighthouse or ""
        timeout_s = settings.rendezvous.connect_timeout
        with leaving_on_signals(settings):
            local_lighthouses.wait_for_start(url, timeout_s, "--lighthouse or --rdzv-endpoint")
        entry = local_lighthouses.find(url)
        token = None if entry is None else local_lighthouses.token_of(entry)
    return dataclasses.replace(settings, token=token)


@contextlib.contextmanager
def lighthouse_of(settings: JobSettings) -> Iterator[tuple[str, Lighthouse | None]]:
    """Yield the URL to connect to, and the lighthouse itself if it runs in this agent.

    Raises ConfigError if this agent must host the lighthouse, but cannot listen on its port.
    """
    endpoints = settings.endpoints
    if not endpoints.hosts_lighthouse:
        assert endpoints.lighthouse is not None
        if not endpoints.is_lighthouse_in_an_agent:
            warn_of_unused_limits(settings, endpoints.lighthouse)
        yield endpoints.lighthouse, None
        return
    with contextlib.ExitStack() as stack:
        try:
            lighthouse = stack.enter_context(Lighthouse.in_thread(lighthouse_settings(settings)))
        except CannotListen as error:
            if not endpoints.hosts_only_if_free or endpoints.lighthouse is None:
                raise ConfigError(
                    f"{error.problem}: use a different --master-port or --rdzv-endpoint"
                ) from error
            # `hosts_only_if_free` means that another agent on this machine may have started the
            # lighthouse first. Assume that the port belongs to that lighthouse, and connect to it.
            log.info(
                "another process already listens on the lighthouse's port: %s", endpoints.lighthouse
            )
            warn_of_unused_limits(settings, endpoints.lighthouse)
            yield endpoints.lighthouse, None
            return
        url = endpoints.lighthouse or lighthouse.url
        stack.enter_context(announced(settings, url))
        yield url, lighthouse
        finish_hosting(lighthouse, target_of(settings, lighthouse.url))


def lighthouse_settings(settings: JobSettings) -> LighthouseSettings:
    """Return the settings of a lighthouse in this agent, also of one that takes over later."""
    options = settings.options
    given = filter(options.is_given, LIGHTHOUSE_LIMITS)
    limits = {f"{name}_s": getattr(options, name) for name in given}
    # A network that silences a group silences its agent too, which must not count as dead first.
    node_timeout_s = max(LighthouseSettings.node_timeout_s, options.heartbeat_timeout or 0.0)
    limits.setdefault("node_timeout_s", node_timeout_s)
    return LighthouseSettings(
        bind=settings.endpoints.lighthouse_bind,
        port=settings.endpoints.lighthouse_port,
        token=settings.token,
        shown_token_file=str(settings.token_file.absolute()) if settings.token_file else "",
        jobs=(settings.job_id,),
        # If the token is this user's default one, the user's processes on this machine may read
        # over HTTP without it.
        own_user_reads=settings.token is not None and local_lighthouses.is_own(settings.token),
        **limits,
    )


def warn_of_unused_limits(settings: JobSettings, url: str) -> None:
    """Say that the lighthouse at `url`, which is not this job's own, keeps its own limits."""
    options = settings.options
    if given := [options.named(name) for name in LIGHTHOUSE_LIMITS if options.is_given(name)]:
        log.warning(
            "these options have no effect here: %s. The lighthouse at %s has its own timeouts: "
            "pass them to the command that starts it, such as `everstep lighthouse`",
            ", ".join(given),
            url,
        )


def target_of(settings: JobSettings, url: str) -> LinkTarget:
    """Return the LinkTarget for requests about this job to the lighthouse at `url`."""
    credentials = Credentials(job_id=settings.job_id, token=settings.token)
    return LinkTarget(url=url, credentials=credentials, token_file=settings.token_file)


@contextlib.contextmanager
def announced(settings: JobSettings, url: str, *, is_logged: bool = True) -> Iterator[None]:
    """Register this agent's lighthouse or proxy at `url`, and log how to watch the job."""
    with registered(settings, url, is_hosted_here=True):
        if is_logged:
            _log_how_to_watch(settings, url)
        yield


@contextlib.contextmanager
def registered(settings: JobSettings, url: str, *, is_hosted_here: bool) -> Iterator[None]:
    """Let this user's other `everstep` commands on this machine find the job, and its token.

    `is_hosted_here` says whether `url` is this agent's own lighthouse or proxy.
    """
    entry = LocalLighthouse(
        url=url,
        job_id=settings.job_id,
        is_private=is_loopback(settings.endpoints.lighthouse_bind),
        endpoints=settings.endpoints.given,
        token_file=str(settings.token_file.absolute()) if settings.token_file else "",
        is_hosted_here=is_hosted_here,
    )
    with contextlib.ExitStack() as stack:
        try:
            local_lighthouses.announce(entry)
            stack.callback(local_lighthouses.forget, entry)
            local_lighthouses.note_start(settings.job_id)
        except ConfigError as error:
            # The job's other processes find a private lighthouse's token through its entry.
            if entry.is_private and is_hosted_here:
                raise
            log.warning("commands on this node need --lighthouse to find this job: %s", error)
        yield


def _log_how_to_watch(settings: JobSettings, url: str) -> None:
    if settings.endpoints.is_alone and settings.token_file is None:
        # Commands find a job on their own machine without an address.
        job = None if settings.job_id == "default" else settings.job_id
        log.info("to see this job's status, run: %s", everstep_command("status", job=job))
        return
    # Printed commands use the addresses that also work from other machines.
    public = ",".join(f"http://{endpoint}" for endpoint in settings.endpoints.given)
    shown = target_of(settings, public or settings.endpoints.lighthouse or url)
    log.info("to see this job's status, run: %s", shown.command("status"))
    # With a token the dashboard needs a key, which `everstep page` prints.
    if settings.token is None:
        log.info("dashboard of this job: %s/jobs/%s", url, quote(settings.job_id, safe=""))
    else:
        log.info("to get the address of this job's dashboard, run: %s", shown.command("page"))


def finish_hosting(hosted: Hosted, target: LinkTarget) -> None:
    """Wait briefly for the other nodes to learn of the job's end, and save its dashboard."""
    _wait_for_disconnects(hosted, DISCONNECT_TIMEOUT_S)
    # The lighthouse knows no job, and has no report, if no script has made a Manager.
    with contextlib.suppress(ConfigError, LighthouseUnreachable):
        report = job_report(target)
        try:
            local_lighthouses.keep_report(target.credentials.job_id, report)
        except ConfigError as error:
            # This must not change the exit code, since the job may have ended well.
            log.warning("this job's history cannot be saved for `everstep report`: %s", error)


def wait_for_other_nodes(hosted: Hosted) -> None:
    """Keep this finished node's lighthouse up for other nodes whose workers still run.

    A node that was restarted during the last steps may still be loading. Only the lighthouse can
    tell that node that the job is over. Otherwise the node would keep waiting for the finished job.
    """
    if not _wait_for_disconnects(hosted, DISCONNECT_TIMEOUT_S):
        log.info(
            "this node has finished, and other nodes are still running: their lighthouse keeps "
            "running here for at most %.0f s",
            LINGER_TIMEOUT_S,
        )
        _wait_for_disconnects(hosted, LINGER_TIMEOUT_S)


def _wait_for_disconnects(lighthouse: Hosted, timeout_s: float) -> bool:
    """Wait until no node or member is connected any more. Return False if the time runs out."""
    deadline = time.monotonic() + timeout_s
    while lighthouse.links > 0:
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True


def url_for_workers(url: str, hosted: Hosted, local_addr: str | None) -> str:
    """Return the URL by which this node's workers reach the lighthouse that is in its agent.

    A worker listens on the local address from which it reaches the lighthouse. Suppose that `url`
    is http://node0:29400, and that this machine is node0. Debian and Ubuntu resolve a machine's own
    name to 127.0.1.1, so the workers would listen on loopback, where no other node reaches them.

    So the name is replaced with `--local-addr`, or else with an address of this machine to which
    other nodes have connected. `url` is returned unchanged if neither is known, or if its host is
    written as a loopback address.
    """
    external_hosts = (host for host in hosted.own_hosts if host and not is_loopback(host))
    host = local_addr or next(external_hosts, None)
    port = urlsplit(url).port
    if host is None or port is None or is_loopback(urlsplit(url).hostname or ""):
        return url
    return f"http://{joined((host, port))}"


def url_for_named_groups(settings: JobSettings, url: str, hosted: Hosted) -> str:
    """Return the URL as `url_for_workers` does, but wait for this machine's address if needed.

    The agent starts named groups without waiting for the nodes of other groups. So perhaps no other
    node has connected yet, and `url_for_workers` cannot know this machine's address.

    That matters only if the host name in `url` resolves to loopback here. This function then waits
    for the first connection from another node, for at most FIRST_CONTACT_TIMEOUT_S. It does not
    wait if the address is known already, or if all groups run on this node.
    """
    host = urlsplit(url).hostname or ""
    # `is_loopback` looks only at how the host is written: True for "127.0.0.1", False for "node0".
    if is_loopback(host) or not _resolves_to_loopback(host):
        return url
    workers_url = url_for_workers(url, hosted, settings.options.local_addr)
    # If all groups run on this node, no other node has to reach its workers.
    has_all_groups = settings.replica_groups_total == len(settings.replica_groups)
    has_found_address = workers_url != url
    if has_found_address or has_all_groups:
        return workers_url
    log.info(
        "waiting up to %.0f s for another node to connect, which reveals this node's address",
        FIRST_CONTACT_TIMEOUT_S,
    )
    deadline = time.monotonic() + FIRST_CONTACT_TIMEOUT_S
    while time.monotonic() < deadline:
        if (workers_url := url_for_workers(url, hosted, local_addr=None)) != url:
            return workers_url
        time.sleep(POLL_S)
    log.warning(
        "%s is a loopback address on this machine, and no other node has connected to show a "
        "better one. Groups on other machines cannot reach the workers here: start this node with "
        "--local-addr ADDRESS",
        host,
    )
    return url


def _resolves_to_loopback(host: str) -> bool:
    try:
        *_, socket_address = socket.getaddrinfo(host, None)[0]
        return is_loopback(str(socket_address[0]))
    except OSError, UnicodeError:
        # An unknown host name is reported later, by the code that connects to the lighthouse.
        return False

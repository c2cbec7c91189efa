"""The course of `everstep run` on one node, from its settings to its exit code.

cli.py calls `run`. That finds or starts the lighthouse. It then settles which replica groups this
node runs, and has an Agent (agent.py) run their workers. There are three cases:

- The command line names the groups, or their number.
- With `--replica-groups auto` each node is a group, or each worker if the job has only one node
  (automatic_groups.py).
- Otherwise the job has no replica groups. If its script asks for replica groups, the first Agent
  stops the workers, and a second one starts them again as automatic groups.
"""

import contextlib
import dataclasses
import logging
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from everstep.core.import_plan import COMPILER
from everstep.core.restarts.budget import BudgetPolicy
from everstep.core.restarts.restart_events import CODE_DO_NOT_RESTART, CODE_OK
from everstep.errors import ConfigError, RendezvousEnded
from everstep.launcher.agent import Agent, JobYielded, RestartAsGroups, link_target
from everstep.launcher.config import automatic_groups
from everstep.launcher.config.settings import JobSettings, RunAs
from everstep.launcher.health.cordon import cordon_if_excluded
from everstep.launcher.health.start_checks import check_start
from everstep.launcher.hosting.cluster_watch import log_which_node_is_needed
from everstep.launcher.hosting.embedded import (
    url_for_named_groups,
    url_for_workers,
    wait_for_other_nodes,
    with_token,
)
from everstep.launcher.hosting.failover import Access, access_to_lighthouse
from everstep.launcher.loaded_modules import installed_at
from everstep.launcher.reports.network_log import log_network
from everstep.launcher.reports.notifier import Notifier
from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from everstep.launcher.workers.worker_variables import common_environment
from everstep.link.group_assignment import AssignmentClient
from everstep.monitor.reader import Monitor
from everstep.net.descriptors import raise_descriptor_limit

STANDBYS_MAX = 8

log = logging.getLogger("everstep.launcher")


def run(settings: JobSettings, *, budget: BudgetPolicy | None = None) -> int:
    """Run this node's share of the job to its end, and return the exit code.

    `budget` sets the delay between restarts, and `settings` their maximum number. Raises
    ConfigError.

    When called on the main thread, this handles shutdown signals such as SIGTERM. Such a signal
    drains the node.
    """
    if settings.run_as is RunAs.SCRIPT:
        _check_script(settings.options.script)
    check_start(settings)
    # This agent may come to run the lighthouse, or a proxy for all other nodes.
    raise_descriptor_limit()
    settings = with_token(settings)
    # `access.url` is the lighthouse's URL. `access.hosted` is None unless this agent runs the
    # lighthouse, or may take it over from a lost node (*failover*).
    with (
        access_to_lighthouse(settings) as access,
        cordon_if_excluded(settings, lambda: link_target(settings, access.url)),
        Notifier(
            settings, link_target(settings, access.url), hosted=lambda: access.hosted
        ).running() as notifier,
    ):
        lighthouse_url = access.url
        # Record in the settings what this node has turned out to host, such as the lighthouse.
        settings = dataclasses.replace(settings, endpoints=access.endpoints)
        if settings.has_automatic_groups:
            why = "--replica-groups auto"
            return _run_automatic_groups(settings, budget, lighthouse_url, access, notifier, why)
        # Run a job without replica groups, or the groups that the command line names.
        if settings.replica_groups:
            log_which_node_is_needed(settings)
            if access.hosted is not None:
                # A worker listens on the local address from which it reaches the lighthouse. With
                # the lighthouse or its proxy on this node, that could be loopback, which other
                # nodes cannot reach. So give the workers a URL with this node's outside address. To
                # learn that address, `url_for_named_groups` may wait for another node to connect. A
                # signal during the wait ends this agent.
                with automatic_groups.leaving_on_signals(settings):
                    lighthouse_url = url_for_named_groups(settings, lighthouse_url, access.hosted)
        code = _rerun_after_split_brain(
            access, lambda: _run_agent(settings, budget, lighthouse_url, access, notifier)
        )
        if not isinstance(code, RestartAsGroups):
            return code
        why = (
            "this script trains copies of one model, so its workers restart (pass "
            "--replica-groups auto to start only once)"
        )
        return _run_automatic_groups(settings, budget, lighthouse_url, access, notifier, why)


def _run_automatic_groups(
    settings: JobSettings,
    budget: BudgetPolicy | None,
    lighthouse_url: str,
    access: Access,
    notifier: Notifier,
    why: str,
) -> int:
    """Log `why` the job has automatic groups, run those of this node, and return the exit code."""
    log.info("%s: %s", why, automatic_groups.described(settings))
    if automatic_groups.has_several_nodes(settings):
        log_which_node_is_needed(settings)
        # By default, a job that began without replica groups has had no failover so far.
        # `enable_failover` switches failover on, if the job's settings allow it.
        access.enable_failover()
        # `enable_failover` may have changed `access.url`, so give the notifier the current URL.
        notifier.follow(link_target(settings, access.url))
        code = _rerun_after_split_brain(
            access, lambda: _run_node_as_group(settings, budget, access, notifier)
        )
        if code == CODE_OK and access.hosted is not None:
            # The other nodes may still need the lighthouse in this agent.
            wait_for_other_nodes(access.hosted)
    else:
        worker_groups = automatic_groups.groups_of_workers(settings)
        code = _rerun_after_split_brain(
            access, lambda: _run_agent(worker_groups, budget, lighthouse_url, access, notifier)
        )
    assert not isinstance(code, RestartAsGroups), "the job has replica groups already"
    return code


def _rerun_after_split_brain(
    access: Access, run_groups: Callable[[], int | RestartAsGroups]
) -> int | RestartAsGroups:
    """Return what `run_groups` does. Call it again if a split brain discards this node's state."""
    while True:
        try:
            return run_groups()
        except JobYielded:
            log.warning(
                "two jobs had this name and endpoint, and the other one continues. This node's "
                "workers restart and copy its state"
            )
        finally:
            access.watch_for_yield(None)


def _run_node_as_group(
    settings: JobSettings,
    budget: BudgetPolicy | None,
    access: Access,
    notifier: Notifier,
) -> int | RestartAsGroups:
    """Wait until the lighthouse gives this node a group number, and run that group."""
    lighthouse_url = access.url
    assignment_client = automatic_groups.assignment_client(
        settings, link_target(settings, lighthouse_url)
    )
    with assignment_client:
        try:
            with automatic_groups.leaving_on_signals(settings):
                assignment = assignment_client.wait_for_assignment()
        except RendezvousEnded as ended:
            if assignment_client.job_failure is not None:
                log.error("%s", ended)
                return assignment_client.job_failure.ends_with
            log.info("this node was not needed: %s", ended)
            return CODE_OK
        log.info(
            "this node is replica group %d; the job began with %d",
            assignment.number,
            assignment.groups,
        )
        if access.hosted is not None:
            # As in `run`, give the workers a URL with this node's outside address.
            lighthouse_url = url_for_workers(
                lighthouse_url, access.hosted, settings.options.local_addr
            )
        node_group = automatic_groups.group_of_node(settings, assignment)
        code = _run_agent(node_group, budget, lighthouse_url, access, notifier, assignment_client)
        # Tell `access` whether the training is complete. Once the job has ended,
        # `assignment_client.closed` holds the lighthouse's message about it. `is_stopped` means
        # that an operator stopped it.
        access.is_complete = (
            assignment_client.closed is not None and not assignment_client.closed.is_stopped
        )
    is_ended_for_good = assignment_client.job_failure is not None and code == CODE_DO_NOT_RESTART
    if is_ended_for_good and access.hosted is not None:
        # The other groups may be in the middle of a step, and need the lighthouse to leave with it.
        wait_for_other_nodes(access.hosted)
    return code


def _run_agent(
    settings: JobSettings,
    budget: BudgetPolicy | None,
    lighthouse_url: str,
    access: Access,
    notifier: Notifier,
    assignment_client: AssignmentClient | None = None,
) -> int | RestartAsGroups:
    """Run an Agent. Return its exit code, unless the job must restart as replica groups."""
    settings = dataclasses.replace(settings, environment=common_environment(settings))
    if settings.replica_groups:
        log_network(lighthouse_url, settings.environment, has_token=bool(settings.token))
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="everstep-agent-", ignore_cleanup_errors=True)
        )
        starter = stack.enter_context(contextlib.closing(_make_starter(settings)))
        monitor = stack.enter_context(Monitor(settings.monitor))
        agent = Agent(
            settings,
            budget,
            lighthouse_url,
            starter,
            monitor,
            Path(folder),
            notifier,
            access.resign,
            assignment_client,
        )
        access.watch_for_yield(agent.note_yield)
        with agent.signals.handled():
            return agent.run()


def _check_script(path: str) -> None:
    if not os.path.exists(path):
        module = "" if path.endswith(".py") else f", or use `-m {path}` if it is a module"
        raise ConfigError(f"there is no script {path} in {os.getcwd()}: correct its path{module}")
    if os.path.isdir(path) and not os.path.exists(os.path.join(path, "__main__.py")):
        raise ConfigError(
            f"{path} is a directory without a __main__.py: give the path of the script in it"
        )


def _make_starter(settings: JobSettings) -> Starter:
    """Return the Starter, with up to one standby (a preloaded interpreter) for each worker."""
    workers = settings.workers_on_node
    # Every optimizer imports torch's compiler.
    preload = ["torch", COMPILER]
    if settings.replica_groups:
        preload.append("everstep.replica_groups.manager")
    is_script = settings.run_as is RunAs.SCRIPT
    search_path = str(Path(settings.options.script).resolve().parent) if is_script else os.getcwd()
    standbys = Standbys(
        count=min(STANDBYS_MAX, workers) if settings.use_standbys else 0,
        preload=tuple(preload),
        users_modules=settings.options.preload,
        # In replica groups Everstep replaces functions of torch, which a library may import by
        # name.
        learns_libraries=not settings.replica_groups,
        search_path=search_path,
        installed_at=installed_at,
    )
    return Starter(settings.python, standbys)

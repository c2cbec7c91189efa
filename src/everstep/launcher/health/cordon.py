"""Asks Slurm or Kubernetes to schedule no new work on a node that the job has excluded.

Slurm calls that draining, and Kubernetes cordoning. Work that runs on the node is left alone.

A faulty health check fails on every node that the scheduler tries, and would take a whole cluster
out of service. So `--cordon-nodes N` cordons only the first N nodes that a job excludes. The
lighthouse records the order of the exclusions. If it does not answer, no node is cordoned.
"""

import contextlib
import dataclasses
import logging
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

from everstep.core.commands import shell_command
from everstep.errors import ConfigError, EverstepError
from everstep.launcher.config.settings import JobSettings
from everstep.launcher.health.kubernetes_node import KubernetesNode
from everstep.link.operate import job_status
from everstep.link.websocket.dial import LinkTarget
from everstep.settings import spelling
from everstep.settings.slurm import slurm_task

# The timeout for a request to the lighthouse, and for a run of `scontrol`.
TIMEOUT_S = 10.0

log = logging.getLogger("everstep.launcher")


class ScheduledNode(Protocol):
    """This machine, as its scheduler knows it."""

    def cordon(self, reason: str) -> None:
        """Keep new work off this machine. Raises OSError with the scheduler's error message."""

    def cordon_command(self, reason: str) -> str:
        """Return the shell command with which an operator cordons the machine by hand."""

    def undo_command(self) -> str:
        """Return the command with which an operator returns the machine to service."""


@dataclasses.dataclass(frozen=True)
class SlurmNode:
    """A Slurm node. Only Slurm's operators and administrators may drain a node."""

    name: str
    environment: Mapping[str, str] = dataclasses.field(repr=False)

    def cordon(self, reason: str) -> None:
        try:
            result = subprocess.run(
                self._update("State=DRAIN", f"Reason={reason}"),
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise OSError(f"scontrol did not finish within {TIMEOUT_S:g} s") from None
        if result.returncode:
            raise OSError(" ".join((result.stderr or result.stdout).split()))

    def cordon_command(self, reason: str) -> str:
        return shell_command(*self._update("State=DRAIN", f"Reason={reason}"))

    def undo_command(self) -> str:
        return shell_command(*self._update("State=RESUME"))

    def _update(self, *changes: str) -> list[str]:
        return ["scontrol", "update", f"NodeName={self.name}", *changes]


@contextlib.contextmanager
def cordon_if_excluded(settings: JobSettings, target: Callable[[], LinkTarget]) -> Iterator[None]:
    """Cordon this node after the block, if `--cordon-nodes` is set and the job has excluded it.

    `target` is called after the block, since failover may change the lighthouse's address.
    Raises ConfigError before the block if the option is set, but no usable scheduler is found.
    """
    if not settings.options.cordon_nodes:
        yield
        return
    node = _scheduled_node(settings)
    try:
        yield
    finally:
        _cordon(node, settings, dataclasses.replace(target(), connect_timeout_s=TIMEOUT_S))


def _scheduled_node(settings: JobSettings) -> ScheduledNode:
    """Find the scheduler. Slurm comes first, since its nodes may themselves be pods."""
    environment = settings.environment
    option = settings.options.named("cordon_nodes")
    if name := slurm_task(environment).node:
        if shutil.which("scontrol", path=environment.get("PATH")) is None:
            raise ConfigError(f"{option} needs Slurm's scontrol: put it on the PATH")
        return SlurmNode(name, environment)
    if not spelling.variable(environment, "KUBERNETES_SERVICE_HOST"):
        raise ConfigError(
            f"{option}: neither Slurm nor Kubernetes has started this agent, so there is no "
            "scheduler to notify; remove the option"
        )
    if not settings.options.node_name:
        raise ConfigError(
            f"{option} needs the name of this pod's node: set EVERSTEP_NODE_NAME from the field "
            "spec.nodeName"
        )
    return KubernetesNode.of_this_pod(settings.options.node_name, environment)


def _cordon(node: ScheduledNode, settings: JobSettings, target: LinkTarget) -> None:
    """Cordon the node if it is excluded. A failure is logged, and never changes the exit code."""
    try:
        excluded: dict[str, str] = job_status(target)["excluded_nodes"]
    except EverstepError as error:
        log.warning("it is unknown whether this node is excluded, so it is not cordoned: %s", error)
        return
    name = settings.node.machine_name
    if name not in excluded:
        return
    reason = " ".join(f"Everstep job {settings.job_id}: {excluded[name]}".split())
    # `excluded` is in the order of the exclusions.
    excluded_earlier = list(excluded).index(name)
    if excluded_earlier >= settings.options.cordon_nodes:
        log.warning(
            "this node is not cordoned, because the job has excluded %d before it (%s=%d); if the "
            "machine is faulty, run `%s`",
            excluded_earlier,
            settings.options.named("cordon_nodes"),
            settings.options.cordon_nodes,
            node.cordon_command(reason),
        )
        return
    try:
        node.cordon(reason)
    except OSError as error:
        log.warning(
            "this node could not be cordoned (%s): have an operator run `%s`",
            error,
            node.cordon_command(reason),
        )
        return
    log.warning(
        "this node is cordoned, and gets no new work: after its repair, run `%s` and `%s`",
        target.command("nodes", "admit", name),
        node.undo_command(),
    )

"""The rendezvous of all jobs of a lighthouse. Each (job, group) has one, which starts with its first node."""

import asyncio
import functools
import itertools
import logging
import secrets
from typing import TYPE_CHECKING

from everstep.core.lighthouse.lighthouse import LinkMessage
from everstep.core.messages import LinkClosed, Refused
from everstep.core.rendezvous.exclusions import Exclusions
from everstep.core.rendezvous.node_messages import (
    FromAgent,
    FromNode,
    LogsShown,
    NodeHello,
    ShowLogs,
    WorkersRunning,
)
from everstep.core.rendezvous.rendezvous import (
    AdmitNode,
    NodeMessage,
    RendezvousConfig,
    RendezvousMachine,
)
from everstep.core.rendezvous.vacancies import Vacancies
from everstep.core.types import REPLICA_ID_CHARS_MAX
from everstep.lighthouse.job import Job
from everstep.link.server import LinkServer
from everstep.settings.config import LighthouseSettings

if TYPE_CHECKING:
    from everstep.lighthouse.jobs import Jobs

GROUPS_MAX = 20_000  # of all jobs together
LOGS_S = 5.0  # that agents have to show them
LOGS_NODES_MAX = 16

Rendezvous = Job[RendezvousMachine]

log = logging.getLogger("everstep.lighthouse")


class RendezvousServer:
    """Hands the nodes' links to the rendezvous they name (it is the server's NodeListener). On the server's loop."""

    def __init__(self, settings: LighthouseSettings, jobs: "Jobs") -> None:
        self._settings = settings
        self._jobs = jobs
        self._links: LinkServer | None = None
        self._job_of: dict[int, str] = {}
        self._rendezvous_of: dict[int, Rendezvous] = {}  # of links that have said Hello
        self._open: dict[tuple[str, str], Rendezvous] = {}  # by job and group
        self._shared: dict[str, tuple[Exclusions, Vacancies]] = {}  # by all groups of each job
        self._running: dict[int, WorkersRunning] = {}  # what each agent said last
        self._logs: dict[tuple[int, int], asyncio.Future[str]] = {}  # asked for, by link and number
        self._numbers = itertools.count()

    def attach(self, links: LinkServer) -> None:
        self._links = links

    def close(self) -> None:
        """No machine hears or says anything any more."""
        for rendezvous in self._open.values():
            rendezvous.stop()
        self._open.clear()
        self._rendezvous_of.clear()
        self._job_of.clear()

    def status(self, job_id: str) -> dict[str, object]:
        """Of each group."""
        return {
            name: opened.machine.status()
            for (job, name), opened in self._open.items()
            if job == job_id
        }

    def excluded(self, job_id: str) -> dict[str, str]:
        """Nodes that stay out, and why."""
        if job_id not in self._shared:
            return {}
        return {node.machine: node.reason for node in self._shared[job_id][0].nodes}

    def admit_node(self, job_id: str, node: str) -> None:
        """Raises LookupError: it is not excluded."""
        excluded = self.excluded(job_id)
        if node not in excluded:
            raise LookupError(
                f"node {node!r} of job {job_id!r} is not excluded; excluded are: {', '.join(excluded) or 'none'}"
            )
        for (job, _), rendezvous in list(self._open.items()):
            if job == job_id:
                rendezvous.receive(AdmitNode(node))
        self._shared[job_id][0].admit(node)  # where every machine has been dropped

    async def logs(self, job_id: str, group: str) -> str:
        """The end of what the group's running workers have written. Raises LookupError."""
        rendezvous = self._open.get((job_id, group))
        if rendezvous is None or not rendezvous.open_links:
            raise LookupError(f"no agent of group {group!r} is connected: look on its node")
        assert self._links is not None
        number, loop = next(self._numbers), asyncio.get_running_loop()
        asked = {
            (link, number): loop.create_future()
            for link in [*rendezvous.open_links][:LOGS_NODES_MAX]
        }
        self._logs |= asked
        self._links.send(ShowLogs(number), [link for link, _ in asked])
        await asyncio.wait(asked.values(), timeout=LOGS_S)
        for key in asked:
            self._logs.pop(key, None)
        return "\n\n".join(
            it.result() if it.done() else "an agent has not answered" for it in asked.values()
        )

    def forget(self, job_id: str) -> None:
        """The job was dropped."""
        self._shared.pop(job_id, None)

    def has_nodes(self, job_id: str) -> bool:
        return job_id in self._job_of.values()

    def running(self, job_id: str) -> list[LinkMessage]:
        """For a job that starts anew: what its agents have said, and do not say again."""
        return [
            LinkMessage(link, said)
            for link, said in self._running.items()
            if self._job_of.get(link) == job_id
        ]

    # ---- links

    def admit(self, job_id: str) -> Refused | None:
        return self._jobs.admit(job_id)

    def opened(self, link: int, job_id: str) -> None:
        self._job_of[link] = job_id

    def message(self, link: int, message: FromNode) -> None:
        rendezvous = self._rendezvous_of.get(link)
        if rendezvous is None:
            if not isinstance(message, NodeHello):
                self._end(link, f"{type(message).__name__} before NodeHello")
                return
            found = self._find(self._job_of[link], message.group)
            if isinstance(found, str):
                self._end(link, found)
                return
            rendezvous = self._rendezvous_of[link] = found
            rendezvous.open_links[link] = None
            # until it says more: it wants to know of incidents
            self._hear_agent(link, WorkersRunning(()))
        elif (
            isinstance(message, NodeHello)
            and self._open.get((self._job_of[link], message.group)) is not rendezvous
        ):
            self._end(link, "a link is for one group")
            return
        if isinstance(message, LogsShown):
            asked = self._logs.pop((link, message.number), None)
            if asked is not None:
                asked.set_result(message.text)
            return
        if isinstance(message, FromAgent):
            self._hear_agent(link, message)
            return
        rendezvous.receive(NodeMessage(link, message))

    def _hear_agent(self, link: int, message: FromAgent) -> None:
        if isinstance(message, WorkersRunning):
            self._running[link] = message
        self._jobs.agent(self._job_of[link], LinkMessage(link, message))

    def closed(self, link: int, detail: str) -> None:
        job_id = self._job_of.pop(link, None)
        if self._running.pop(link, None) is not None and job_id is not None:
            self._jobs.agent(job_id, LinkClosed(link))
        rendezvous = self._rendezvous_of.pop(link, None)
        if rendezvous is not None:
            rendezvous.open_links.pop(link, None)
            rendezvous.receive(LinkClosed(link, detail))

    def _end(self, link: int, reason: str) -> None:
        assert self._links is not None
        self._links.close_link(link, reason)

    # ---- machines

    def _find(self, job_id: str, group: str) -> "Rendezvous | str":
        """The rendezvous, or why there can be none."""
        found = self._open.get((job_id, group))
        if found is not None:
            return found
        if len(group) > REPLICA_ID_CHARS_MAX or not (group.isprintable() or not group):
            return f"a group's name has at most {REPLICA_ID_CHARS_MAX} printable characters"
        if len(self._open) >= GROUPS_MAX and not self._make_room():
            return f"the lighthouse serves {GROUPS_MAX} rendezvous, its limit"
        config = RendezvousConfig(
            group=group,
            life=secrets.token_hex(4),
            is_return=job_id in self._jobs.returned,
            heartbeat_interval_s=self._settings.node_timeout_s / 4,
            heartbeat_timeout_s=self._settings.node_timeout_s,
            link_grace_s=self._settings.link_grace_s,
        )
        assert self._links is not None
        shared = self._shared.setdefault(job_id, (Exclusions(), Vacancies()))
        publish = functools.partial(self._jobs.streams.publish, job_id)
        opened = Job(
            job_id, RendezvousMachine(config, *shared), self._links, self._crashed, publish
        )
        self._open[job_id, group] = opened
        opened.start()
        return opened

    def _make_room(self) -> bool:
        for key, rendezvous in self._open.items():
            if not rendezvous.open_links and rendezvous.machine.is_idle:
                rendezvous.stop()
                del self._open[key]
                return True
        return False

    def _crashed(self, rendezvous: "Rendezvous", error: Exception) -> None:
        """A bug. This rendezvous starts anew; its nodes come back and say what they are in."""
        log.error("a rendezvous crashed job=%r; it starts anew", rendezvous.job_id, exc_info=error)
        self._open = {key: opened for key, opened in self._open.items() if opened is not rendezvous}
        for link in list(rendezvous.open_links):
            self._rendezvous_of.pop(link, None)
            self._end(link, "the lighthouse met a bug in this rendezvous; it starts anew")

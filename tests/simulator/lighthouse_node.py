"""The lighthouse's process in the virtual world, and its disk."""

import dataclasses
import random
from typing import TYPE_CHECKING

import msgspec

from everstep.core.events import EventLog, Publish
from everstep.core.lighthouse.lighthouse import DrainGroup, Event, LighthouseMachine, LinkMessage
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.messages import (
    Close,
    Effect,
    Hello,
    JournalRecord,
    LinkClosed,
    Persist,
    Send,
    SendToNodes,
    ToLighthouse,
)
from everstep.core.types import Cause, Log
from tests.simulator.checkers import Violation
from tests.simulator.losses import LossWatch

if TYPE_CHECKING:
    from tests.simulator.agents import Agent
    from tests.simulator.party import Party
    from tests.simulator.world import World


class LighthouseNode:
    """One lighthouse process after another on one disk. Effects are performed in order; a crash may come in between."""

    keeps_its_disk = False  # sabotage: another one leads, and it can write all the same

    def __init__(self, world: World, config: JobConfig) -> None:
        self._world = world
        self.config = config
        self.disk: JournalRecord | None = None
        self._records: list[JournalRecord] = []  # all that were ever on it
        self._is_damaged = False
        self._losses = LossWatch(world, None)
        self.machine: LighthouseMachine | None = None
        self._stopped_until = 0.0
        # led before this one, and does not know that it does no longer
        self._former: LighthouseNode | None = None
        self._is_deposed = False
        self._lives = 0
        self._queue: list[Effect] = []
        self._writing = False
        self._links: dict[int, Party] = {}
        self._agent_links: dict[int, Agent] = {}
        self._tick_at: float | None = None
        self.logs: list[Log] = []
        self.events = EventLog("sim", "sim", 1000)

    @property
    def is_up(self) -> bool:
        return self.machine is not None

    def rounds_opened(self) -> list[Log]:
        """In all of its lives."""
        return [log for log in self.logs if log.event == "round opened"]

    def start(self) -> None:
        self._lives += 1
        config = dataclasses.replace(
            self.config, ids_above=self._lives + int(self._world.now * 1000)
        )
        self.machine = self._world.lighthouse_type(
            config, self.disk, is_journal_damaged=self._is_damaged
        )
        self._losses = LossWatch(self._world, self.disk)
        self._perform(self.machine.start(self._world.now))

    def put_back(self, rng: random.Random) -> None:
        """While it is down: an older record than the last. Nothing shows that it is a copy."""
        if len(self._records) > 1:
            self.disk, self._is_damaged = rng.choice(self._records[:-1]), False
            self._world.checkers.may_fork = True

    def lose_last_record(self) -> None:
        """While it is down: the disk had not really written it."""
        if len(self._records) > 1:
            self.disk, self._is_damaged = self._records[-2], False
            self._world.checkers.may_fork = True

    def lose_journal(self, *, is_damaged: bool) -> None:
        """While it is down: the file is gone, or cannot be read. The next life draws new names."""
        self.disk, self._is_damaged = None, is_damaged
        name = f"{self._world.seed}/{self._lives}"
        self.config = dataclasses.replace(self.config, record_id=f"lh{name}", history=f"h{name}")
        self._world.checkers.may_fork = True

    def crash(self, *, arrives: bool = False) -> None:
        """`arrives`: what it sent before its death still does, as bytes do that the kernel has taken."""
        self.machine = None
        self._stopped_until = 0.0
        self._queue.clear()
        self._writing = False
        self._tick_at = None
        for link, process in list(self._links.items()):
            if arrives:
                process.link_ends(link, "the lighthouse died")
            else:
                process.link_lost("the lighthouse died")
        self._links.clear()
        agents = list(self._agent_links.values())
        self._agent_links.clear()
        for agent in agents:
            agent.link_lost()

    def depose(self, seconds: float) -> LighthouseNode:
        """Another one leads from now on. This one keeps its links until it wants to write, or `seconds` are over."""
        leader = type(self)(self._world, self.config)
        leader.disk, leader._records = self.disk, self._records
        leader._is_damaged = self._is_damaged
        leader.logs, leader.events = self.logs, self.events
        leader._lives, leader._former = self._lives, self
        self._is_deposed = True
        self._world.after(seconds, self.crash)
        return leader

    def stop(self, seconds: float) -> None:
        """The process is stopped and continued: it notices nothing, its clock keeps running."""
        self._stopped_until = max(self._stopped_until, self._world.now + seconds)

    def on_opened(self, link: int, process: Party) -> None:
        self._links[link] = self._losses.linked[link] = process

    def on_closed(self, link: int, detail: str) -> None:
        if self._links.pop(link, None) is not None:
            self._feed(LinkClosed(link, detail))
        elif self._former is not None:
            self._former.on_closed(link, detail)

    def agent_opened(self, link: int, agent: Agent) -> None:
        self._agent_links[link] = agent

    def agent(self, event: LinkMessage | LinkClosed) -> None:
        """What an agent says, or its link's end."""
        if event.link in self._agent_links:
            if isinstance(event, LinkClosed):
                del self._agent_links[event.link]
            self._feed(event)
        elif self._former is not None:
            self._former.agent(event)

    def drain(self, replica_id: str) -> None:
        """The operator's request. A group that the job misses is thereby declared dead."""
        if self.machine is not None and self.machine.is_missed(replica_id, self._world.now):
            self._world.operator.discarded[self._world.processes[replica_id].name] = None
            self._world.checkers.may_fork = True
        self._feed(DrainGroup(replica_id))

    def ask(self, request: Event) -> None:
        """Any request of the operator's."""
        self._feed(request)

    def on_message(self, link: int, message: ToLighthouse) -> None:
        if link in self._links:
            self._world.faults.reached(f"lighthouse:{type(message).__name__}", None)
        if link in self._links:
            self._feed(LinkMessage(link, message))
        elif self._former is not None:
            self._former.on_message(link, message)

    def _feed(self, event: Event) -> None:
        if self.machine is None:
            return
        if self._world.now < self._stopped_until:
            life = self._lives
            self._world.at(
                self._stopped_until, lambda: self._feed(event) if life == self._lives else None
            )
            return
        match event:
            case LinkClosed(link):
                self._losses.linked.pop(link, None)
            case LinkMessage(link, Hello() as hello):
                self._losses.record_hello(link, hello)
        self._perform(self.machine.receive(event, self._world.now))

    def _perform(self, effects: list[Effect]) -> None:
        self._losses.record_effects(effects)
        self._queue += effects
        self._drain_queue()
        self._arm()

    def _drain_queue(self) -> None:
        while self._queue and not self._writing:
            effect = self._queue.pop(0)
            match effect:
                case Send(message, links):
                    for link in links:
                        process = self._links.get(link)
                        if process is not None:
                            self._world.count_message()
                            process.from_lighthouse(link, message)  # type: ignore[arg-type]
                            self._world.faults.reached(
                                f"lighthouse:sent:{type(message).__name__}", None
                            )
                case SendToNodes(to_agent, links):
                    for link in links:
                        agent = self._agent_links.get(link)
                        if agent is not None:
                            self._world.count_message()
                            agent.receive(link, to_agent)
                case Persist(record) if self._only_notes_first_step(record):
                    self.disk = self._records[-1] = record
                case Persist(record):
                    self._write(record)
                    self._world.faults.reached("lighthouse:Persist", None)
                case Close(link, reason):
                    process = self._links.pop(link, None)
                    if process is not None:
                        process.link_ends(link, reason)
                        self._feed(LinkClosed(link, reason))
                case Publish(event):
                    self.events.append(event, self._world.now)
                    if event.cause is Cause.CONTRADICTORY:
                        raise Violation(f"the lighthouse was told what cannot be: {event.evidence}")
                    self._log(event.line)
                case Log():
                    if effect.event == "job taken over":
                        self._world.checkers.may_fork = True
                    self._log(effect)

    def _log(self, line: Log) -> None:
        self.logs.append(line)
        self._world.log("lighthouse", line)

    def _only_notes_first_step(self, record: JournalRecord) -> bool:
        """Such a write takes no time here. No rule waits for it, and it would move every seed."""
        if self.disk is None or self._writing or self.disk.has_stepped == record.has_stepped:
            return False
        return msgspec.structs.replace(self.disk, has_stepped=record.has_stepped) == record

    def _write(self, record: JournalRecord) -> None:
        self._writing = True
        life = self._lives

        def written() -> None:
            if self.machine is None or life != self._lives:
                return
            if self._is_deposed and not self.keeps_its_disk:
                self.crash()  # the write is refused
                return
            self.disk, self._is_damaged = record, False
            self._records.append(record)
            self._world.faults.reached("lighthouse:Persisted", None)
            if life == self._lives and self.machine is not None:
                self._writing = False
                self._drain_queue()

        self._world.after_delay("fsync", written)

    def _arm(self) -> None:
        if self.machine is None:
            return
        deadline = self.machine.next_deadline()
        if deadline is None or (
            self._tick_at is not None and self._world.now < self._tick_at <= deadline
        ):
            return
        at = self._tick_at = max(deadline, self._world.now)
        life = self._lives

        def tick() -> None:
            if self.machine is None or life != self._lives or self._tick_at != at:
                return  # another life, or one that was armed since takes its place
            if self._world.now < self._stopped_until:
                self._world.at(self._stopped_until, tick)
                return
            self._tick_at = None
            due = self.machine.next_deadline()
            if due is not None and self._world.now >= due:
                effects = self.machine.tick(self._world.now)
                after = self.machine.next_deadline()
                if after is not None and after <= self._world.now:
                    raise Violation(
                        f"after a tick at {self._world.now} the lighthouse's next deadline is {after}"
                    )
                self._perform(effects)
            else:
                self._arm()

        self._world.at(at, tick)

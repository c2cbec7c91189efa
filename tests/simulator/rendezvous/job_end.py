"""The end of a job (G28): the real lighthouse and restart machines, with a model of the workers.

The story begins when the last step has committed. Group 0 has the main rank, which saves in its last
iteration, and then exports the model. Group 1 keeps the final state. Messages are delayed, and links
and the lighthouse fail.
"""

import functools
import heapq
import itertools
import random

import msgspec

from everstep.core.error_kinds import ErrorKind
from everstep.core.lighthouse.lighthouse import LighthouseMachine, LinkMessage
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.messages import JournalRecord, LinkClosed, Persist, SendToNodes
from everstep.core.rendezvous.node_messages import (
    EndDecision,
    EndOrder,
    Incident,
    StateSource,
    WorkersFailed,
    WorkersRunning,
)
from everstep.core.restarts import restart_events as events
from everstep.core.restarts.budget import BudgetPolicy
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_policy import RestartMachine
from everstep.core.restarts.script_note import Rerun, ScriptNote
from tests.simulator.checkers import Violation

LAST_STEP = 100
MAIN, STATE_HOLDER = "0", "1"
ENDS_WITHIN_S = 4 * 3600.0
HOW_IT_ENDS = {
    "finishes": {"code": 0},
    "works for hours": {"code": 0},
    "hangs": {},
    "killed": {"signal": 9},
    "killed in the loop": {"signal": 9},
    "exits with 3": {"code": 3, "has_raised": True, "is_deliberate": True},
    "outage": {"code": 1, "has_raised": True, "error": ErrorKind.TRANSIENT},
    "typo": {"code": 1, "has_raised": True, "error": ErrorKind.PROGRAMMING},
    "lacks a variable": {"code": 1, "has_raised": True, "error": ErrorKind.PROGRAMMING},
}


class Node:
    """An agent with one group."""

    def __init__(self, job, group, is_replacement=False):
        self.job = job
        self.group = group
        self.code = None
        self.is_lost = False
        self.was_last_attempt_killed = False
        self.knows_job_is_complete = False
        self.why_job_failed = ""
        self._nonce = f"agent {next(job.numbers)}"
        self.link = 0
        # The link breaks just before the decision with this number arrives. The first has 0.
        self.misses_decision = None
        self._decisions = itertools.count()
        self._has_trained = not is_replacement
        self._report = None
        self._attempt_number = 0
        self._alive = set()
        self._arrival = {"up": 0.0, "down": 0.0}
        budget = BudgetPolicy(is_automatic=True)
        config = RestartConfig(
            groups=(group,), workers=job.workers, policy=RestartPolicyName.GROUP, budget=budget
        )
        self.machine = RestartMachine(config)
        self.connect()
        self._perform(self.machine.start(job.now))

    @property
    def is_there(self):
        return self.code is None and not self.is_lost

    def tell(self, event):
        if self.is_there:
            self._perform(self.machine.receive(event, self.job.now))

    def tick(self):
        self._perform(self.machine.tick(self.job.now))

    def connect(self):
        if self.is_there and not self.link:
            self.link = next(self.job.numbers)
            self.tell(events.LinkChanged(self.group, is_open=True))
            self._send(WorkersRunning((), self._report, self._nonce))

    def disconnect(self):
        if link := self.link:
            self.link = 0
            self._carry("up", lambda: self.job.feed(LinkClosed(link)))
            self.tell(events.LinkChanged(self.group, is_open=False))
            self.job.after(self.job.rng.uniform(0.1, 3.0), self.connect)

    def receive(self, link, message):
        def arrive():
            is_failure = isinstance(message, Incident) and message.ends_with
            if link != self.link or not (is_failure or isinstance(message, EndOrder)):
                return
            if next(self._decisions) == self.misses_decision:
                self.disconnect()
                if self.job.restarts_after_missed_decision:
                    self.job.restart_lighthouse()
            elif isinstance(message, EndOrder):
                self.knows_job_is_complete |= message.decision is EndDecision.COMPLETE
                has_joined = bool(self._alive) and self.job.has_joined.get(self, False)
                self.tell(events.EndDecided(self.group, message, has_joined))
            else:
                self.job.log.append(message.text)
                self.why_job_failed = self.why_job_failed or message.text
                self.tell(events.Closed.with_code(self.group, message.ends_with, message.text))

        self._carry("down", arrive)

    def _carry(self, direction, arrive):
        at = max(self._arrival[direction] + 1e-6, self.job.now + self.job.rng.expovariate(5.0))
        self._arrival[direction] = at
        self.job.after(at - self.job.now, arrive)

    def _send(self, message):
        if link := self.link:
            self._carry(
                "up", lambda: link > self.job.born and self.job.feed(LinkMessage(link, message))
            )

    def _perform(self, actions):
        for action in actions:
            match action:
                case events.JoinNext(group, restarts):
                    joined = events.Joined(group, restarts, lighthouse_decides_end=True)
                    self.job.after(0.1, lambda joined=joined: self.tell(joined))
                case events.Report(text):
                    self.job.log.append(text)
                case events.StartWorkers():
                    self._start(action)
                case events.StopWorkers():
                    for rank in range(self.job.workers):
                        # A worker that is still within its Manager handles the signal.
                        is_handled = rank and self.job.rng.random() < 0.5
                        self._end_after(0.5, rank, "finishes" if is_handled else "killed")
                case events.ReportEnd(report):
                    self._report = report
                    self._send(WorkersRunning((), report))
                case events.ReportFailure():
                    names = ("group", "then", "attempt", "exit_code")
                    fields = {name: getattr(action, name) for name in names}
                    self._send(WorkersFailed(what="", cause=action.why, step=LAST_STEP, **fields))
                case events.Exit(code):
                    self.code = code
                    self.job.check_exit(self)
                    self.disconnect()

    def _start(self, start):
        job = self.job
        self._attempt_number = start.attempt_number
        self._alive = set(range(job.workers))
        is_first = self._has_trained and start.attempt_number == 1
        job.has_joined[self] = is_first or start.rerun is not Rerun.NO
        if job.is_exported and start.rerun is not Rerun.NO:
            raise Violation("G28 the main rank has finished, and runs again")
        if job.has_refused and start.rerun is not Rerun.NO:
            raise Violation("G28 a script has exited on purpose, and runs again")
        if not job.has_joined[self]:
            # This worker loads for a while, and then finds no job to join.
            self._notes, self._steps = [ScriptNote(is_too_late=True)] * job.workers, 0
            for rank in range(job.workers):
                self._end_after(600.0, rank, "finishes")
            return
        self._steps = LAST_STEP * is_first
        endings = [job.next_ending(self.group, rank) for rank in range(job.workers)]
        self.was_last_attempt_killed = "killed" in endings
        if "is slow to join" in endings:
            job.has_joined[self] = False
            self._notes = [ScriptNote()] * job.workers
            return
        is_in_loop = "killed in the loop" in endings
        job.is_last_save_missing |= is_in_loop and self.group == MAIN
        note = ScriptNote(
            has_joined=True,
            ended_at=None if is_in_loop else LAST_STEP,
            owes_iteration=is_in_loop,
            final_state=StateSource.KEPT
            if is_first and self.group == STATE_HOLDER
            else StateSource.NONE,
        )
        self._notes = [note] * job.workers
        self._notes[0] = msgspec.structs.replace(note, is_main=self.group == MAIN)
        job.after(0.2, functools.partial(self._look, start.attempt_number))
        if start.rerun is Rerun.WITH_FETCHED and not job.nodes[STATE_HOLDER].has_state:
            endings = ["hangs"] * job.workers
        if "hangs" in endings:
            job.after(45.0, functools.partial(self._look, start.attempt_number, are_idle=True))
        for rank, ending in enumerate(endings):
            seconds = 7200.0 if ending == "works for hours" else job.rng.uniform(*job.after_loop_s)
            if ending != "hangs":
                self._end_after(seconds, rank, ending)

    @property
    def has_state(self):
        return self._has_trained and not self.is_lost

    def _look(self, start, are_idle=False):
        notes = tuple(self._notes[rank] for rank in self._alive)
        self.tell(events.ScriptsRun(self.group, start, notes, are_idle))

    def _end_after(self, seconds, rank, ending):
        self.job.after(seconds, functools.partial(self._end, self._attempt_number, rank, ending))

    def _end(self, start, rank, ending):
        if start != self._attempt_number or rank not in self._alive or not self.is_there:
            return
        self._alive.remove(rank)
        note, how = self._notes[rank], HOW_IT_ENDS[ending]
        self.job.is_exported |= note.is_main and how.get("code") == 0
        self.job.has_refused |= "is_deliberate" in how
        if "error" in how:
            error = events.ScriptError(kind=how["error"], type_and_line=ending, note=note)
            how = how | {"error": error}
        exited = events.WorkerExited(
            group=self.group,
            attempt_number=start,
            local_rank=rank,
            steps=self._steps,
            reached=LAST_STEP * note.has_joined,
            detail=ending,
            note=note,
            **how,
        )
        self.tell(exited)


class JobEnd:
    """`endings` says how each attempt of a group ends, by the group. The last word repeats.

    That is the story of the group's first worker. The key of its second one is as in "0.1".
    """

    def __init__(self, seed, endings, lighthouse_type=LighthouseMachine):
        self.rng = random.Random(seed)
        self.workers = max(1 + seed % 3, 2 * any("." in key for key in endings))
        # If the scripts end together, as after a barrier, reports and decisions cross on the way.
        self.after_loop_s = (20.0, 20.1) if seed % 2 else (5.0, 40.0)
        self.now = 0.0
        self.numbers = itertools.count(1)
        self.is_exported = False
        self.has_refused = False
        self.is_last_save_missing = False
        self.log = []
        self.has_joined = {}
        self._endings = {group: list(words) for group, words in endings.items()}
        self._agenda = []
        self._lighthouse_type = lighthouse_type
        self._record = None
        # The lighthouse restarts while a node that has missed a decision is reconnecting.
        self.restarts_after_missed_decision = False
        self.nodes = {}
        self.restart_lighthouse()
        self.nodes = {group: Node(self, group) for group in "012"}

    def next_ending(self, group, rank):
        words = self._endings.get(f"{group}.{rank}" if rank else group, ["finishes"])
        return words.pop(0) if len(words) > 1 else words[0]

    def after(self, seconds, action):
        heapq.heappush(self._agenda, (self.now + seconds, next(self.numbers), action))

    def feed(self, event):
        self._did(self._lighthouse.receive(event, self.now))

    def restart_lighthouse(self):
        earlier = self._lighthouse._state if self.nodes else None
        # What was sent on a link with a lower number is lost.
        self.born = next(self.numbers)
        self._lighthouse = self._lighthouse_type(
            JobConfig(job_id="job", record_id=f"life{self.born}", history="h"), self._record
        )
        self._lighthouse.start(self.now)
        # A real one finds the job's history in its journal, and does all this by itself.
        if earlier is not None:
            self._lighthouse._completion.expect_agents(self.now)
            self._lighthouse._state.note_main_rank(
                earlier.main_left_loop_at, has_finished=earlier.has_main_finished
            )
        self._lighthouse._state.has_stepped = True
        for node in self.nodes.values():
            node.disconnect()

    def lose_node(self, group, back_after_s=None):
        def replace():
            self.nodes[group] = Node(self, group, is_replacement=True)

        node = self.nodes[group]
        node.is_lost = True
        node.disconnect()
        if back_after_s is not None:
            self.after(back_after_s, replace)

    def check_exit(self, node):
        if node.code == 0 and (not self.is_exported or self.is_last_save_missing):
            raise Violation(f"G28 node {node.group} exits with 0, and the work is not done")

    def run(self):
        """Return the exit codes of the nodes that were not lost, by their groups."""
        while any(node.is_there for node in self.nodes.values()):
            nodes = [node for node in self.nodes.values() if node.is_there]
            timers = [(node.machine.next_deadline(), node.tick) for node in nodes]
            timers.append((self._lighthouse.next_deadline(), self._tick_lighthouse))
            timers += [(at, self._do_next) for at, _, _ in self._agenda[:1]]
            due = [timer for timer in timers if timer[0] is not None]
            at, action = min(due, key=lambda timer: timer[0], default=(ENDS_WITHIN_S, None))
            if at >= ENDS_WITHIN_S:
                raise Violation("G28 the job does not end")
            self.now = max(self.now + 1e-9, at)
            action()
        return [node.code for node in self.nodes.values() if not node.is_lost]

    def _do_next(self):
        heapq.heappop(self._agenda)[2]()

    def _tick_lighthouse(self):
        self._did(self._lighthouse.tick(self.now))

    def _did(self, effects):
        for effect in effects:
            if isinstance(effect, Persist) and effect.record.failed_run is not None:
                stored = msgspec.json.encode(effect.record)
                self._record = msgspec.json.decode(stored, type=JournalRecord)
            if isinstance(effect, SendToNodes):
                for node in self.nodes.values():
                    if node.link in effect.links:
                        node.receive(node.link, effect.message)

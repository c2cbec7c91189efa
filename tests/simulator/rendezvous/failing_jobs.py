"""Jobs whose scripts raise (G30): real members, restart machines and lighthouse, in one world.

A *story* says what a group raises, and when. Times are scaled down, so that an outage of ten
timeouts takes a moment. The invariant is that no job is ended whose sound groups could train.
"""

import dataclasses
import random
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from everstep.core.error_kinds import ErrorKind
from everstep.core.rendezvous.node_messages import Incident, WorkersFailed
from everstep.core.restarts import restart_events as events
from everstep.core.restarts.budget import BudgetPolicy
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_policy import RestartMachine
from everstep.core.restarts.script_note import ScriptNote
from tests.simulator.agents import Agent
from tests.simulator.budgets import Faults
from tests.simulator.checkers import Violation
from tests.simulator.process import Process
from tests.simulator.schedules import LAN
from tests.simulator.world import World

TIMEOUT_S = 3.0
BUDGET = BudgetPolicy(is_automatic=True, pause_s=0.02, pause_max_s=0.2, no_progress_s=TIMEOUT_S)
LAST_STEP = 60
ENDS_WITHIN_S = 40 * TIMEOUT_S


class Moment(NamedTuple):
    """A group is about to compute `step`. That is None while its script sets itself up."""

    group: str
    step: int | None
    # The steps that this attempt has committed.
    steps: int
    # The seconds since the job's first exception.
    since_first_s: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class Story:
    raises: Callable[[Moment], ErrorKind | None]
    # These groups never raise.
    sound: tuple[str, ...] = ()
    min_replicas: int = 1
    # The sound groups load their data for this long, and validate for as long at one step.
    slow_s: float = 0.0
    has_earlier_run: bool = False
    # The script has its main rank in this group.
    main: str = ""
    # Only the group that reads the checkpoint raises, and it does so before its quorum is built.
    is_of_checkpoint: bool = False
    budget: BudgetPolicy = BUDGET


class _Script(Process):
    """Raises what the story says, just before it would compute a step."""

    error = None
    first_step = None

    def _build(self, quorum, claim):
        if self._world.story.is_of_checkpoint and claim.lineage is not None:
            self.error = self._world.raised_by(self.replica_id, 0, 0)
            self.kill()
        else:
            super()._build(quorum, claim)

    def _reduce(self, quorum):
        if self.first_step is None:
            self.first_step = self.replica.step
        self.error = self._world.raised_by(self.replica_id, self.replica.step, self.steps)
        if self.error is None:
            super()._reduce(quorum)
        else:
            self.kill()

    @property
    def steps(self):
        return 0 if self.first_step is None else max(0, self.replica.step - self.first_step)


class _Node(Agent):
    """The agent of one group, which restarts it as `everstep run` does."""

    def __init__(self, job, group):
        super().__init__(job, group, random.Random(f"{job.seed} {group}"))
        self.code = None
        self._attempt_number = 0
        self._is_running = False
        config = RestartConfig(
            groups=(group,), workers=1, policy=RestartPolicyName.GROUP, budget=job.story.budget
        )
        self._restarts = RestartMachine(config)

    def begin(self):
        self.connect()
        self._perform(self._restarts.start(self._world.now))

    def _tell(self, event):
        self._perform(self._restarts.receive(event, self._world.now))

    def _perform(self, actions):
        job = self._world
        for action in actions:
            match action:
                case events.JoinNext(group, restarts):
                    joined = events.Joined(group, restarts, lighthouse_decides_end=True)
                    job.after(0.01, lambda joined=joined: self._tell(joined))
                case events.StartWorkers():
                    self._attempt_number = action.attempt_number
                    self._is_running = True
                    slow_s = job.story.slow_s * (self._name in job.story.sound)
                    job.after(slow_s + self._rng.uniform(0.02, 0.2), self._set_up)
                case events.StopWorkers():
                    job.after(0.01, self._stop)
                case events.ReportEnd(report):
                    self._say(self._machine.report_end(report))
                case events.ReportFailure():
                    self._say([self._report_of(action)])
                case events.Exit(code):
                    self.code = code
        if actions and (deadline := self._restarts.next_deadline()) is not None:
            job.at(deadline, lambda: self._perform(self._restarts.tick(job.now)))

    def _report_of(self, failure):
        has_job_stepped = self._world.story.has_earlier_run
        attempt = msgspec.structs.replace(failure.attempt, has_job_stepped=has_job_stepped)
        step = self._restarts.tally(self._name).step
        return WorkersFailed(group=self._name, what="", then="", step=step, attempt=attempt)

    def _set_up(self):
        if not self._is_running:
            return
        is_early = not self._world.story.is_of_checkpoint
        if not is_early or (kind := self._world.raised_by(self._name, None, 0)) is None:
            self._world.start_process(self._name)
        else:
            self._report_exit(kind, step=0, steps=0)

    def _stop(self):
        process = self._world.processes.get(self._name)
        if process is not None and process.is_alive:
            process.kill()
        else:
            self._report_exit(None, step=0, steps=0)

    def ended(self, party, is_clean):
        super().ended(party, is_clean)
        how = (party.error, max(0, party.replica.step), party.steps)
        self._world.after(self._rng.uniform(0.03, 0.1), lambda: self._report_exit(*how))

    def _end(self, party):
        party.kill()

    def _report_exit(self, kind, step, steps):
        if not self._is_running:
            return
        self._is_running = False
        is_main = self._name == self._world.story.main
        note = ScriptNote(raised_in_step=step, is_main=is_main)
        how = {"signal": 9}
        if kind is not None:
            error = events.ScriptError(kind=kind, type_and_line=kind.name, note=note)
            how = {"code": 1, "has_raised": True, "error": error}
        place = {"group": self._name, "attempt_number": self._attempt_number, "local_rank": 0}
        self._tell(events.WorkerExited(**place, steps=steps, reached=step, note=note, **how))

    def _arrived(self, link, message):
        super()._arrived(link, message)
        if isinstance(message, Incident) and message.ends_with:
            self._world.check_end(message)
            self._tell(events.Closed.with_code(self._name, message.ends_with, message.text))
        elif isinstance(message, Incident) and not message.is_follow_up:
            self._tell(
                events.IncidentAnnounced(group=message.group, others_train=message.others_train)
            )


class FailingJob(World):
    """Three groups, called g0 to g2."""

    def __init__(self, seed, story, **more):
        self.story = story
        fixed = {"groups": 3, "steps": LAST_STEP, "faults": Faults(), "climate": LAN}
        super().__init__(seed, agents=True, process_type=_Script, **fixed, **more)
        self.nodes = {f"g{n}": _Node(self, f"g{n}") for n in range(self.groups)}
        self.agents._at = {(group, 0): node for group, node in self.nodes.items()}
        self.first_raised_at = None

    def _job_config(self):
        return dataclasses.replace(super()._job_config(), min_replicas=self.story.min_replicas)

    def compute_s(self, step):
        return super().compute_s(step) + self.story.slow_s * (step == LAST_STEP // 2)

    def raised_by(self, group, step, steps):
        since_s = 0.0 if self.first_raised_at is None else self.now - self.first_raised_at
        is_sound = group in self.story.sound
        kind = None if is_sound else self.story.raises(Moment(group, step, steps, since_s))
        if kind is not None and self.first_raised_at is None:
            self.first_raised_at = self.now
        return kind

    def restart(self, replica_id):
        """Do nothing, since the group's node does that."""

    def check_end(self, incident):
        story = self.story
        is_main_sound = not story.main or story.main in story.sound
        if len(story.sound) >= story.min_replicas and is_main_sound:
            raise Violation(f"G30 the job is ended, and {story.sound} could train: {incident.text}")

    def play(self):
        """Return the nodes' exit codes, which are {0} if the job has come to its last step."""
        self.lighthouse.start()
        for node in self.nodes.values():
            self.after(self.rng.uniform(0, 0.05), node.begin)

        def is_over():
            have_ended = all(node.code is not None for node in self.nodes.values())
            return have_ended or any(it.replica.step >= LAST_STEP for it in self.living())

        if not self._run_until(is_over, ENDS_WITHIN_S):
            raise Violation("G30 the job neither trains nor ends")
        return {node.code or 0 for node in self.nodes.values()}

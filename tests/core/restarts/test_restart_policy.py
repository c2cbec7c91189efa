"""What holds of a node's restarts whatever happens, in whatever order."""

import random

import pytest

from everstep.core.error_kinds import ErrorKind
from everstep.core.rendezvous.node_messages import NodeHealth
from everstep.core.restarts.budget import AttemptProgress, Exhausted, RestartBudget
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import (
    NO_RESTART_CODES,
    Closed,
    CloseGroup,
    DrainRequested,
    Exit,
    GroupEnded,
    Joined,
    JoinFailed,
    JoinNext,
    LinkChanged,
    NodesWait,
    ReportHealth,
    RestartAction,
    RestartEvent,
    RoundOver,
    ScriptError,
    StartWorkers,
    Stop,
    StopWorkers,
    WorkerExited,
)
from everstep.core.restarts.restart_policy import BudgetPolicy, RestartMachine
from tests.support.variants import with_quick

WORKERS = 2


class World:
    """A node's surroundings: it does what the machine asks, late, and lets things happen at random."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.policy = policy = self.rng.choice(list(RestartPolicyName))
        self.max_restarts = self.rng.randrange(4)
        groups = ("",) if self.rng.random() < 0.5 else tuple("abc"[: self.rng.randint(1, 3)])
        budget = BudgetPolicy(max_restarts=self.max_restarts)
        self.machine = RestartMachine(
            RestartConfig(
                groups=groups, workers=WORKERS, policy=policy, budget=budget, shutdown_timeout_s=3.0
            )
        )
        self.alive: dict[str, dict[int, bool]] = {name: {} for name in groups}  # True: told to end
        self.attempts = dict.fromkeys(groups, 0)
        self.failed_attempts = dict.fromkeys(groups, 0)
        self.asked: dict[str, int] = {}  # groups that want the next round
        self.ended: dict[str, int] = {}
        self.exit_code: int | None = None
        self.never: set[str] = set()  # groups in which a worker asked not to be started again
        self.others: dict[str, int] = dict.fromkeys(groups, 0)  # restarts that other nodes know of
        self.perform(self.machine.start(self.now))

    def perform(self, actions: list[RestartAction]) -> None:
        for action in actions:
            assert self.exit_code is None, f"{action} after the exit"
            match action:
                case JoinNext(group, restarts):
                    assert not self.alive[group], "the next round is asked for while workers run"
                    assert group not in self.ended
                    assert group not in self.asked, "asked for two rounds where one is needed"
                    self.asked[group] = restarts
                case StartWorkers(group, attempt, _):
                    assert not self.alive[group], "two attempts at once"
                    assert attempt == self.attempts[group] + 1
                    assert group not in self.ended
                    assert group not in self.never, "started again after it asked not to be"
                    self.attempts[group] = attempt
                    self.alive[group] = dict.fromkeys(range(WORKERS), False)
                case StopWorkers(group, attempt, how):
                    assert attempt == self.attempts[group]
                    if how is Stop.KILL:
                        for rank in list(self.alive[group]):
                            self.exit_worker(group, rank, signal=9)
                    else:
                        self.alive[group] = dict.fromkeys(self.alive[group], True)
                case GroupEnded(group, code, _):
                    assert not self.alive[group], "ended while workers run"
                    assert self.ended.setdefault(group, code) == code
                case Exit(code):
                    assert set(self.ended) == set(self.alive)
                    self.exit_code = code
                case ReportHealth(group, health):
                    assert health is not NodeHealth.FINISHED or not self.alive[group]
                case CloseGroup(_, reason):
                    assert reason

    def tell(self, event: RestartEvent) -> None:
        self.perform(self.machine.receive(event, self.now))

    def exit_worker(
        self, group: str, rank: int, code: int | None = None, signal: int | None = None
    ) -> None:
        del self.alive[group][rank]
        if code in NO_RESTART_CODES:
            self.never.add(group)
        attempt = self.attempts[group]
        self.tell(
            WorkerExited(
                group=group, attempt_number=attempt, local_rank=rank, code=code, signal=signal
            )
        )

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while self.exit_code is None:
            deadline = self.machine.next_deadline()
            if deadline is None or deadline > until:
                break
            self.now = max(self.now, deadline)
            self.perform(self.machine.tick(self.now))
            later = self.machine.next_deadline()
            assert later is None or later > self.now
        self.now = until

    def anything(self) -> None:
        rng, group = self.rng, self.rng.choice(list(self.alive))
        match rng.randrange(12):
            case 0:
                self.tell(RoundOver(group, "another node"))
                self.others[group] += rng.random() < 0.3
            case 1:
                self.tell(NodesWait(group))
            case 2 if rng.random() < 0.1:
                self.tell(RoundOver(group, "silent"))
            case 3 if rng.random() < 0.1:
                self.tell(DrainRequested("SIGTERM"))
            case 4 if rng.random() < 0.1:
                self.tell(Closed(group, "why", exit_code=rng.choice([1, None, 93])))
            case 5 if rng.random() < 0.1:
                self.tell(LinkChanged(group, rng.random() < 0.5))
            case 6 if rng.random() < 0.05:
                self.tell(JoinFailed(group, 91, "unreachable"))
            case 7 | 8:
                self.live(group)
            case _:
                self.advance(rng.choice([0.0, 0.5, 5.0, 40.0]))

    def live(self, group: str) -> None:
        """The rendezvous and the workers do something of their own."""
        rng = self.rng
        if group in self.asked:
            known = max(self.asked.pop(group), self.others[group])
            self.others[group] = known
            self.tell(Joined(group, known, rng.choice([1, 2])))
        elif self.alive[group]:
            rank = rng.choice(list(self.alive[group]))
            kind = rng.random()
            if kind < 0.1 and not group and self.policy is RestartPolicyName.ANY_FAILED:
                attempt = self.attempts[group]
                self.tell(
                    WorkerExited(
                        group=group,
                        attempt_number=attempt,
                        local_rank=rank,
                        signal=9,
                        is_early=True,
                    )
                )
                assert all(self.alive[group].values()), "the others were not told to end"
            elif kind < 0.4 or self.alive[group][rank]:
                self.exit_worker(group, rank, signal=rng.choice([9, 11, 15]))
            else:
                self.exit_worker(
                    group,
                    rank,
                    code=0 if kind < 0.7 else 1 if kind < 0.97 else rng.choice(NO_RESTART_CODES),
                )


@pytest.mark.parametrize("start", with_quick(range(0, 2000, 500), 0))
def test_no_two_attempts_run_at_once_the_budget_holds_and_it_always_ends(start: int) -> None:
    for seed in range(start, start + 500):
        world = World(seed)
        for _ in range(world.rng.randrange(60)):
            if world.exit_code is None:
                world.anything()
        # From now on nothing comes from outside but what the node waits for, and every worker fails: it ends.
        for _ in range(400):
            if world.exit_code is not None:
                break
            for group in world.alive:
                if group in world.asked:
                    world.tell(Joined(group, world.asked.pop(group), 1))
                for rank in list(world.alive[group]):
                    if rank in world.alive[group]:
                        world.exit_worker(group, rank, code=1)
                if group not in world.ended and not world.alive[group] and group not in world.asked:
                    world.tell(RoundOver(group, "too few are healthy"))
            world.advance(70.0)
        assert world.exit_code is not None, f"seed {seed}: it never ended"
        assert world.machine.restarts_used <= world.max_restarts + sum(world.others.values())


def ask(budget, ran_s, steps, reached=0):
    position = (0, 0, reached) if steps else ()
    return budget.ask("0", AttemptProgress(ran_s=ran_s, steps=steps, position=position))


def test_quick_failures_are_followed_by_growing_pauses() -> None:
    budget = RestartBudget(
        BudgetPolicy(max_restarts=10, pause_s=1.0, pause_max_s=8.0, quick_s=10.0)
    )
    answers = [ask(budget, 0.5, 0) for _ in range(7)]
    assert answers == [0.0, 1.0, 2.0, 4.0, 8.0, 8.0, 8.0]
    assert ask(budget, 11.0, 0) == 0.0
    assert ask(budget, 0.5, 0) == 0.0


def test_attempts_that_do_not_pass_the_furthest_step_end_the_restarts_whatever_the_budget() -> None:
    policy = BudgetPolicy(max_restarts=100, no_progress_cycles=3)
    budget = RestartBudget(policy)
    reached = [50, 50, 51, 51, 40]
    assert all(isinstance(ask(budget, 60.0, 5, step), float) for step in reached)
    answer = ask(budget, 60.0, 5, 30)
    assert isinstance(answer, Exhausted)
    assert answer.code == 93
    assert "3 attempts in a row ended without passing step 51" in answer.why


def test_attempts_that_others_ended_before_the_first_step_are_still_restarted() -> None:
    budget = RestartBudget(BudgetPolicy(max_restarts=100, no_progress_cycles=3))
    assert all(isinstance(ask(budget, 60.0, 0), float) for _ in range(20))


@pytest.mark.parametrize(
    ("group", "ran_s", "is_the_end"),
    [("", 1.0, True), ("", 60.0, False), ("0", 1.0, False)],
    ids=["killed at once", "it may have trained", "a replica group is left to the lighthouse"],
)
def test_a_plain_script_that_cannot_start_ends_the_job_unless_an_earlier_attempt_has_trained(
    group: str, ran_s: float, is_the_end: bool
) -> None:
    budget = BudgetPolicy(max_restarts=5)
    machine = RestartMachine(
        RestartConfig(groups=(group,), workers=1, policy=RestartPolicyName.GROUP, budget=budget)
    )
    machine.start(0.0)
    machine.receive(Joined(group), 0.0)
    killed = WorkerExited(group=group, attempt_number=1, local_rank=0, signal=9)
    assert JoinNext(group, 1) in machine.receive(killed, ran_s)
    machine.receive(Joined(group, 1), ran_s)
    error = ScriptError(kind=ErrorKind.CANNOT_START, type_and_line="ImportError, train.py:1")
    mistake = WorkerExited(group=group, attempt_number=2, local_rank=0, code=1, error=error)
    assert (Exit(93) in machine.receive(mistake, ran_s + 2.0)) == is_the_end


def test_without_restarts_progress_does_not_help() -> None:
    assert isinstance(ask(RestartBudget(BudgetPolicy(max_restarts=0)), 1e6, 10**6), Exhausted)


def _node_with_one_of_two_workers_failed(policy: RestartPolicyName) -> RestartMachine:
    budget = BudgetPolicy(max_restarts=1)
    machine = RestartMachine(RestartConfig(groups=("",), workers=2, policy=policy, budget=budget))
    machine.start(0.0)
    machine.receive(Joined("", 0, 3), 0.0)
    machine.receive(WorkerExited(group="", attempt_number=1, local_rank=0, code=1), 1.0)
    return machine


def test_a_node_with_a_tolerated_failure_exits_if_its_last_worker_outlasts_the_rendezvous() -> None:
    machine = _node_with_one_of_two_workers_failed(RestartPolicyName.MIN_HEALTHY)
    assert machine.receive(Closed("", "every node has finished"), 2.0) == []
    last = WorkerExited(group="", attempt_number=1, local_rank=1, code=0)
    assert Exit(0) in machine.receive(last, 3.0)


@pytest.mark.parametrize("policy", [RestartPolicyName.MIN_HEALTHY, RestartPolicyName.ANY_FAILED])
def test_a_drain_during_a_restart_is_the_reason_why_the_group_ends(
    policy: RestartPolicyName,
) -> None:
    machine = _node_with_one_of_two_workers_failed(policy)
    machine.receive(RoundOver("", "too few are healthy"), 2.0)
    machine.receive(DrainRequested("SIGTERM"), 3.0)
    last = WorkerExited(group="", attempt_number=1, local_rank=1, signal=15)
    assert GroupEnded("", 92, "SIGTERM") in machine.receive(last, 4.0)

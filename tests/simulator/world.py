"""One schedule: parties, faults drawn from the seed, then peace, then the question whether all continue."""

import dataclasses
import math
import random
from collections.abc import Callable

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.member.follower import Follower
from everstep.core.member.leader import Leader
from everstep.core.member.learners import DROP_OUTS_MAX
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.types import Cause, Log, MemberId, Quorum, QuorumId
from tests.simulator.agents import Agents
from tests.simulator.budgets import CLIMATES, GROUPS_MANY, SLOW_TRANSFERS, Climate, Faults, Trigger
from tests.simulator.catching_up import CatchUp, CatchUpFault
from tests.simulator.checkers import Checkers, Violation, Weights
from tests.simulator.faults import Injector
from tests.simulator.group_ends import FollowerParty, LeaderParty
from tests.simulator.lighthouse_node import LighthouseNode
from tests.simulator.network import Channel, Clock, Collectives, Delays, QuorumKey
from tests.simulator.offers import Transfer
from tests.simulator.operator import Operator
from tests.simulator.party import Party
from tests.simulator.process import Process
from tests.simulator.teams import Script, Teams
from tests.simulator.trainer import COLLECTIVE_TIMEOUT_S, Trainer

EVENTS_MAX = 300_000  # with groups of one rank; as many for each rank of a group
HEAL_LIMIT_S = 60.0  # I7: virtual time after the last fault within which all must continue together
# where they abort nothing: for a dead member, and again for another
WITHOUT_NOTICES_S = 2 * COLLECTIVE_TIMEOUT_S

LEISURE_S = 0.5  # of a computation by who is far enough already, while the others come back

PATH_PAUSE_S = 1.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Outcome:
    """What a schedule came to.

    `result` is "ok", "lost" (nobody alive holds the state), "short" (of groups), or what went
    wrong.
    """

    result: str
    seed: int
    virtual_s: float
    events: int
    messages: int
    steps: int
    faults: tuple[str, ...]
    quorum: str
    climate: str

    @property
    def is_ok(self) -> bool:
        return self.result in ("ok", "lost", "short")

    def __str__(self) -> str:
        done = ",".join(self.faults) or "none"
        return (
            f"seed {self.seed}: {self.result}; {self.steps} steps committed, quorum {self.quorum}, {self.climate}, "
            f"faults: {done}; {self.virtual_s:.2f} s virtual, {self.events} events, {self.messages} messages"
        )


class World:
    """Everything that one seed determines. Nothing in it depends on real time or hash order."""

    def __init__(
        self,
        seed: int,
        *,
        groups: int,
        steps: int,
        faults: Faults | None = None,
        triggers: tuple[Trigger, ...] = (),
        climate: Climate | None = None,
        replica_type: type[Replica] = Replica,
        lighthouse_type: type[LighthouseMachine] = LighthouseMachine,
        ranks: int = 1,
        leader_type: type[Leader] = Leader,
        follower_type: type[Follower] = Follower,
        rank_types: tuple[type[LeaderParty], type[FollowerParty]] = (LeaderParty, FollowerParty),
        agents: bool = False,
        is_sharded: bool | None = None,
        optimizers: int = 1,
        process_type: type[Process] = Process,
        transfer_type: type[Transfer] = Transfer,
        lighthouse_node_type: type[LighthouseNode] = LighthouseNode,
        allows_catch_up: bool = False,
        allows_within_s: float = 0.0,
        catch_up_fault: CatchUpFault = CatchUpFault.NONE,
        catch_up_type: type[CatchUp] = CatchUp,
        has_gpus: bool = False,
        has_gradients: bool = False,
        has_relays: bool = True,
    ) -> None:
        """What is not given is drawn from the seed. Sabotaged types of machines prove that the checkers can fail."""
        self.seed = seed
        self.rng = random.Random(seed)
        self.clock = Clock()
        self.climate = climate or self.rng.choice(CLIMATES)
        if climate is None and random.Random(f"slow transfers {seed}").random() < 0.3:
            self.climate = SLOW_TRANSFERS
        if groups >= GROUPS_MANY and climate is None:
            self.climate = self.climate.for_many_groups()
        self.delays = self.climate.delays
        # rank by rank
        self._collectives = [Collectives(self.clock, self.rng, self.delays) for _ in range(ranks)]
        self.checkers = Checkers()
        self.groups = groups
        self.steps = steps
        self.ranks = ranks
        self.replica_type = replica_type
        self.leader_type = leader_type
        self.follower_type = follower_type
        self.rank_types = rank_types
        self.lighthouse_type = lighthouse_type
        self.process_type = process_type
        self.transfer_type = transfer_type
        self.allows_catch_up = allows_catch_up
        # Reductions are kernels, whose abort may spoil the results of other members (network.py).
        self.has_gpus = has_gpus
        self.has_gradients = has_gradients
        # False stands for a script's own transport. A tree changes the course of a schedule, so a
        # seed that has found a bug without one must run without one.
        self.has_relays = has_relays
        # These groups fail to build a process group with any other, though their hosts answer.
        self.cannot_build: set[str] = set()
        # Each process allows catching up only after it has joined, at most this much later.
        self.allows_within_s = allows_within_s
        self.catch_up_fault = catch_up_fault
        self.catch_up_type = catch_up_type
        if faults is None:
            faults = self._draw_faults(has_agents=agents)
        self.faults = Injector(self, faults, triggers)
        self.script = Script(seed, self.faults, is_sharded=is_sharded, optimizers=optimizers)
        self.rng.random()  # older seeds still mean what they meant
        self.proactive_recovery = random.Random(f"proactive {seed}").random() < 0.9
        self.lighthouse = lighthouse_node_type(self, self._job_config())
        self.agents = Agents(self, are_there=agents)
        # the newest process of each replica_id; a group's leader
        self.processes: dict[str, Party] = {}
        self._started: list[Party] = []
        self.teams = Teams(self)
        self.operator = Operator(self)
        self.messages = 0
        self.trace: Callable[[str], None] | None = None
        self._links = 0
        self._starts = 0
        self._quorums: dict[str, dict[QuorumKey, MemberId]] = {}
        self._by_member: dict[tuple[MemberId, int], Trainer] = {}
        self._goal: int | None = None  # to be reached by all, once no fault comes any more

    def _draw_faults(self, *, has_agents: bool) -> Faults:
        faults = Faults.drawn(self.rng)
        if self.ranks > 1:
            faults = faults.with_those_of_ranks(random.Random(f"ranks {self.seed}"))
        if self.groups >= GROUPS_MANY:
            faults = faults.with_those_of_many(random.Random(f"many {self.seed}"))
        if has_agents:
            faults = faults.with_those_of_agents(random.Random(f"agents' faults {self.seed}"))
        return faults

    def _job_config(self) -> JobConfig:
        timeout = self.climate.heartbeat_timeout_s
        patience_s = max(1.0, 3 * self.delays.compute[1])
        config = JobConfig(
            job_id="sim",
            record_id=f"lh{self.seed}",
            history=f"h{self.seed}",
            min_replicas=min(self.groups, self.rng.choice((1, 1, 1, 2))),
            join_timeout_s=1.0,
            heartbeat_interval_s=timeout / 4,
            heartbeat_timeout_s=timeout,
            link_grace_s=self.climate.link_grace_s,
            path_pause_s=PATH_PAUSE_S,
        )
        if self.climate.has_default_limits:
            return config
        # A stuck member is killed at once, soon, or so late that it wakes up before.
        # The text is part of the random seed, so changing it would change each recorded run.
        kill_factor = random.Random(f"reprieve {self.seed}").choice((1, 3, 60))
        return dataclasses.replace(
            config,
            stuck_floor_s=patience_s,
            stuck_initial_s=2 * patience_s,
            stuck_kill_timeout_s=kill_factor * patience_s,
        )

    # ---- services for the parties

    @property
    def now(self) -> float:
        return self.clock.now

    def at(self, when: float, call: Callable[[], None]) -> None:
        self.clock.at(when, call)

    def after(self, delay: float, call: Callable[[], None]) -> None:
        self.clock.after(delay, call)

    def after_delay(self, kind: str, call: Callable[[], None]) -> None:
        self.clock.after(self.draw(kind), call)

    def draw(self, kind: str) -> float:
        low, high = getattr(self.delays, kind)
        return self.rng.uniform(low, high)

    def compute_s(self, step: int) -> float:
        """Of the gradient of the step after `step`."""
        seconds = self.draw("compute")
        return max(seconds, LEISURE_S) if self._goal is not None and step >= self._goal else seconds

    def new_link(self) -> int:
        self._links += 1
        return self._links

    def new_channel(self) -> Channel:
        return Channel(self.clock, lambda: self.draw("message"))

    def count_message(self) -> None:
        self.messages += 1

    def log(self, who: str, log: Log) -> None:
        if self.trace is not None:
            fields = " ".join(f"{k}={v}" for k, v in log.fields.items())
            self.trace(f"{self.now:9.4f} {who:10s} {log.event}: {fields}")

    def collectives_of(self, rank: int) -> Collectives:
        return self._collectives[rank]

    def joined(self, party: Trainer, quorum: Quorum) -> None:
        member = party.replica.member
        self._quorums.setdefault(party.name, {})[quorum.id, quorum.store] = member
        self._by_member[member, party.rank] = party

    def leave_quorums(self, party: Party, up_to: QuorumId | None) -> None:
        """The process aborts its collectives of every quorum up to this one, or died (None)."""
        joined = self._quorums.get(party.name, {})
        for quorum_key in [m for m in joined if up_to is None or m[0] <= up_to]:
            self._collectives[party.rank].leave(quorum_key, joined.pop(quorum_key))

    def process_of(self, member: MemberId, rank: int) -> Trainer | None:
        return self._by_member.get((member, rank))

    def left(self, process: Party) -> None:
        """It keeps its last group open for the others' sake, for a while or not at all, and exits."""
        self.after(self.rng.choice((0.0, 0.5)), process.kill)

    def exited(self, process: Party) -> None:
        """It was told to, because its training thread stalls; something starts it again."""
        process.kill()
        self.after(0.1, lambda: self.restart(process.replica_id))

    def aborted(self, who: str, step: int) -> None:
        """The step after `step` counts on nobody: somebody voted no, as the schedule has it, or else it was lost."""
        is_well = self.lighthouse.config.min_replicas == 1 and (
            self.ranks == 1 or not self.script.divides
        )
        if is_well and "veto" not in self.faults.done and not self.script.has_epochs:
            raise Violation(f"{who} lost the computed step {step + 1}")

    # ---- the schedule

    def delay_of_allowing_catch_up(self, name: str) -> float:
        """Return how long after it is ready to join this process allows catching up."""
        return self.allows_within_s * random.Random(f"allows {self.seed} {name}").random()

    def start_process(self, replica_id: str) -> None:
        self._starts += 1
        name = f"{replica_id}@{self._starts}"
        workers = (
            (name, *(f"{name}/{rank}" for rank in range(1, self.ranks)))
            if self.agents.are_there
            else ()
        )
        config = ReplicaConfig(
            replica_id=replica_id,
            nonce=name,
            store=name,
            expected_replicas=self.groups,
            proactive_recovery=self.proactive_recovery,
            workers=workers,
        )
        initial = Weights(value=self._starts)
        if self.ranks > 1:
            self.processes[replica_id] = self.teams.start(name, config, initial)
            self._started.append(self.processes[replica_id])
            return
        process = self.process_type(self, name, config, initial)
        self.processes[replica_id] = process
        self._started.append(process)
        process.start()

    def restart(self, replica_id: str) -> None:
        if not self.processes[replica_id].is_alive:
            self.teams.reap(replica_id)
            self.start_process(replica_id)

    def run(self) -> Outcome:
        result = "ok"
        try:
            self._run_schedule()
            result = self._check_progress()
            for process in self.living():
                self.checkers.ledger(
                    process.name, process.replica, self.now - process.born_at, self.now
                )
        # Boundary of a schedule: whatever a machine or a checker raises is the finding of this seed.
        except Exception as error:
            result = f"VIOLATION {type(error).__name__}: {error}"
        quorum = max(
            (p.replica.quorum.id for p in self.living() if p.replica.quorum), default=QuorumId(0, 0)
        )
        return Outcome(
            result=result,
            seed=self.seed,
            virtual_s=self.now,
            events=self.clock.events,
            messages=self.messages,
            steps=self._highest(),
            faults=tuple(self.faults.done),
            quorum=str(quorum),
            climate=self.climate.name,
        )

    def _run_schedule(self) -> None:
        self.lighthouse.start()
        for i in range(self.groups):
            self.after(self.rng.uniform(0, 0.05), lambda i=i: self.start_process(f"g{i}"))  # type: ignore[misc]
        if self.rng.random() < 0.7:  # else the first quorum is hit as well
            self._run_until(lambda: self._highest() >= 1, 30.0 * self.climate.patience)
        longest_compute_s = self.delays.compute[1]
        calm_at = self.faults.schedule(window=self.steps * (longest_compute_s + 0.03))
        self._run_until(lambda: self.now >= calm_at, calm_at)
        self._run_until(lambda: self.faults.is_spent, self.now + self.climate.triggers_limit_s)
        self._heal()

    def _run_until(self, is_reached: Callable[[], bool], until: float) -> bool:
        while not is_reached():
            if self.clock.events > EVENTS_MAX * self.ranks:
                raise Violation(
                    f"I7 livelock: more than {EVENTS_MAX * self.ranks} events by {self.now:.3f} s"
                )
            if not self.clock.step(until):
                return is_reached()
        return True

    def living(self) -> list[Party]:
        return [p for p in self.processes.values() if p.is_alive]

    def _able(self) -> list[Party]:
        """The living processes, without those that have stopped trying to join."""
        return [p for p in self.living() if not p.replica.stays_out]

    @property
    def leavers(self) -> list[Party]:
        """The processes that have left the job on purpose, whether or not they still live."""
        return [process for process in self._started if process.replica.departure.has_left]

    def _highest(self) -> int:
        return max((step for _, step in self.checkers.committed), default=0)

    # ---- liveness

    def _heal(self) -> None:
        """No fault from now on, and a calm network, though work takes as long as before."""
        self.faults.end()
        calm = Delays()
        self.delays = dataclasses.replace(
            self.delays, message=calm.message, wake=calm.wake, startup=calm.startup
        )
        self._goal = self._highest() + math.ceil(self.steps / 2)
        for process in self.teams.everyone() if self.ranks > 1 else self.living():
            process.wake_up()
        self.operator.look_later()

    def _check_progress(self) -> str:
        """I7: within the bound, everybody alive is in one settled quorum and a good way further."""
        work_s = 2 * self.steps * sum(self.delays.compute)
        self._check_flapping()
        until = self.now + HEAL_LIMIT_S * self.climate.patience + work_s
        if not self.proactive_recovery:
            until += WITHOUT_NOTICES_S
        if self.catch_up_fault is not CatchUpFault.NONE:
            # Each joiner tries three times, and its drop-outs cut the others' tries short.
            until += 2 * DROP_OUTS_MAX * len(self.processes) * self.delays.transfer[1]
        if self._run_until(self._all_arrived, until):
            self._check_what_was_kept()
            return "ok"
        living = self.living()
        if not any(p.replica.holds_state for p in living):
            return "lost"
        asked = [done.removeprefix("drain_group ") for done in self.faults.done]
        if all(
            p.replica.departure.wants_to_leave or p.name in asked
            for p in living
            if p.replica.holds_state
        ):
            return "lost"  # only leavers are left; those who continued without them are dead
        if len(self._able()) < self.lighthouse.config.min_replicas:
            return "short"  # of groups: those that left do not come back
        rows = [
            f"{p.name}: step {p.replica.step} quorum {p.replica.quorum.id if p.replica.quorum else None} "
            f"settled {p.replica.is_settled} frozen {p.replica.is_frozen} {p.replica.phase.name} "
            f"next {p.replica.next_move()}"
            for p in living
        ]
        return "STUCK " + "; ".join(rows)

    def _check_what_was_kept(self) -> None:
        """All train on from the state that the operator has chosen, unless a script has ended it."""
        kept = self.operator.kept
        if kept is None:
            return
        left_with = filter(None, (process.replica.lineage for process in self.leavers))
        if any(self.checkers.is_ancestor(kept, lineage) for lineage in left_with):
            return
        for process in self._able():
            if not self.checkers.is_ancestor(kept, process.replica.lineage):
                raise Violation(f"I8 the operator kept {kept}, which {process.name} does not have")

    def _check_flapping(self) -> None:
        """A broken path costs rounds in proportion to the logarithm of how long it lasts."""
        rounds = sum(
            log.fields.get("cause") == Cause.BROKEN_PATH for log in self.lighthouse.rounds_opened()
        )
        # Each life of the lighthouse learns anew, and a kill of one end makes the other the one that must go.
        lessons = 1 + sum(fault.startswith(("lighthouse", "kill")) for fault in self.faults.done)
        bound = lessons * sum(
            3 + math.ceil(math.log2(1 + s / PATH_PAUSE_S)) for s in self.faults.broken_paths_s
        )
        if rounds > bound:
            raise Violation(f"I7 {rounds} rounds for broken paths, where {bound} are enough")

    def _all_arrived(self) -> bool:
        goal = self._goal
        assert goal is not None
        # after each event: most often somebody is found soon
        for process in self.processes.values():
            replica = process.replica
            is_behind = replica.step < goal or replica.is_learner
            if process.is_alive and is_behind and not replica.stays_out:
                return False
        living = self._able()
        if not living or not self.teams.have_arrived(goal):
            return False
        return len({p.replica.quorum for p in living if p.replica.quorum}) == 1

"""Agents that elect a lighthouse, on a network that loses, delays, repeats and cuts off messages.

C1: no two agents lead one cluster in one term.
C2: an entry that was committed is part of every later leader's log, and of every later commit.
C3: there are five voters at most.
C4: when the faults end, all agents follow one leader, with as many voters as the nodes allow. The
    operator is needed only if a majority of the voters is dead.
C5: no agent is in the cluster of another job.
C6: of two duplicates, at most one has accepted a decision that it has not withdrawn.

A forced lead waives C2, so the entries that come of each are checked by themselves.
"""

import dataclasses
import random

from everstep.core.failover.cluster_inputs import ClusterConfig, ForceLead, Leave, NoAnswer, Resign
from everstep.core.failover.messages import JobPhase, Peer
from everstep.core.failover.raft import Raft
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.failover.voters import VOTERS_MAX
from everstep.core.messages import JournalRecord
from tests.simulator.checkers import Violation
from tests.simulator.network import Clock

PORT = 29400
CONNECT_S = 2.0
LEAVE_S = 3.0
SETTLE_S = 30.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Weather:
    """What the network does to each message."""

    delay_s: tuple[float, float] = (0.0001, 0.002)
    lost: float = 0.0
    repeated: float = 0.0
    # So many messages are held up for seconds.
    late: float = 0.0


CALM = Weather()
WEATHERS = (
    CALM,
    Weather(delay_s=(0.001, 0.15), lost=0.05, repeated=0.05),
    Weather(delay_s=(0.001, 0.05), lost=0.3, repeated=0.1, late=0.05),
    Weather(delay_s=(0.01, 0.6), lost=0.1, late=0.1),
)


class Node:
    """One machine, on which one agent after another runs. Its clock has a speed of its own."""

    def __init__(self, fleet, name, speed=1.0):
        self._fleet = fleet
        self._speed = speed
        self.name = name
        self.address = f"{name}:{PORT}"
        # What the user means this node's next agent for, and the `--rdzv-endpoint` that it gets.
        self.job = "first"
        self.endpoints = fleet.endpoints
        self.cluster = None
        self.has_power = True
        self.stopped_until = 0.0
        # The voters that this machine has on its disk.
        self.remembered = ()
        self._starts = 0
        self._tick_at = None
        # This is called after each event of the agent, and after its end.
        self.on_change = lambda: None

    @property
    def now(self):
        return self._fleet.clock.now * self._speed

    @property
    def leads(self):
        return self.cluster is not None and self.cluster.raft.leads

    def start(self):
        fleet = self._fleet
        self._starts += 1
        self.has_power = True
        self.stopped_until = 0.0
        places = [n for n, each in enumerate(self.endpoints) if fleet.node_at(each) is self]
        config = ClusterConfig(
            me=Peer(fleet.agent_id(self.name, self._starts), self.address),
            endpoints=self.endpoints,
            remembered=self.remembered,
            bootstrap_after_s=10.0 * places[0] if places else None,
        )
        self.cluster = fleet.cluster_type(config, self.now, fleet.raft_type)
        self._perform([])

    def end(self, *, has_power):
        self.cluster = None
        self._tick_at = None
        self.has_power = has_power
        self.on_change()

    def leave(self):
        """The agent ends in order: when it is released, or has waited long enough for that."""
        cluster = self.cluster
        clock = self._fleet.clock
        until = clock.now + LEAVE_S

        def look():
            if self.cluster is cluster and (cluster.may_exit(self.now) or clock.now >= until):
                self.end(has_power=True)
            elif self.cluster is cluster:
                clock.after(0.02, look)

        self.feed(Leave())
        clock.after(0.02, look)

    def give_notice(self, seconds):
        """The machine loses power after this time, while its agent still runs."""
        cluster = self.cluster
        self.feed(Resign())
        self._fleet.clock.after(
            seconds, lambda: self.end(has_power=False) if self.cluster is cluster else None
        )

    def feed(self, event):
        cluster = self.cluster
        if cluster is None:
            return
        if self._fleet.clock.now < self.stopped_until:
            self._fleet.clock.at(
                self.stopped_until, lambda: self.feed(event) if self.cluster is cluster else None
            )
            return
        self._perform(cluster.receive(event, self.now))

    def write(self, record):
        """Return the index of the new entry."""
        posts = self.cluster.write(record, self.now)
        index = self.cluster.raft.entry.index
        self._fleet.clock.after(0.0, self.on_change)
        self._perform(posts, tells=False)
        return index

    def _perform(self, posts, tells=True):
        self._fleet.check(self)
        self.remembered = tuple(voter.address for voter in self.cluster.voters) or self.remembered
        for post in posts:
            self._fleet.send(self, post)
        self._arm()
        if tells:
            self.on_change()

    def _arm(self):
        clock = self._fleet.clock
        at = max(self.cluster.next_deadline() / self._speed + 1e-9, self.stopped_until, clock.now)
        if self._tick_at is not None and self._tick_at <= at:
            return
        self._tick_at = at
        cluster = self.cluster

        def tick():
            if self.cluster is cluster and self._tick_at == at:
                self._tick_at = None
                is_due = clock.now >= self.stopped_until and self.now >= cluster.next_deadline()
                self._perform(cluster.tick(self.now) if is_due else [])

        clock.at(at, tick)


def fleet_rng(seed):
    # The seeds that tests name give their schedules only with this very text.
    return random.Random(f"council {seed}")


class Fleet:
    """The nodes, the network between them, and the checks C1 to C3, C5 and C6."""

    def __init__(self, clock, rng, endpoints, raft_type=Raft, cluster_type=RaftCluster):
        self.clock = clock
        self.rng = rng
        self.endpoints = tuple(f"{name}:{PORT}" for name in endpoints)
        self.raft_type = self._watched(raft_type)
        self.cluster_type = cluster_type
        self.weather = CALM
        self.nodes = {}
        # Nothing gets from the first of each pair of names to the second.
        self.cuts = set()
        # By cluster and term.
        self.leaders = {}
        # By cluster and position. An entry's root is the bootstrap or forced lead that it came of.
        self._parents = {}
        self._roots = {}
        # The newest committed position, by cluster and root.
        self.committed = {}
        # The job of the agent that bootstrapped each cluster.
        self._jobs = {}
        self._decisions = set()

    def agent_id(self, name, start):
        return f"{name}.{start}"

    def add(self, name, speed=1.0):
        self.nodes[name] = Node(self, name, speed)
        return self.nodes[name]

    def node_at(self, address):
        """Return the node, or None. `n0.example` is another spelling of `n0`."""
        return self.nodes.get(address.partition(":")[0].removesuffix(".example"))

    def living(self):
        return [node for node in self.nodes.values() if node.cluster is not None]

    def leader(self):
        """Return the node that leads in the highest term, or None."""
        leaders = [node for node in self.living() if node.leads]
        return max(leaders, key=lambda node: node.cluster.raft.term, default=None)

    def cut(self, these, those):
        self.cuts |= {pair for a in these for b in those for pair in ((a, b), (b, a))}

    def cut_off(self, *names):
        self.cut(names, [name for name in self.nodes if name not in names])

    def send(self, sender, post):
        receiver = self.node_at(post.address)
        is_reached = receiver is not None and receiver.has_power
        if not is_reached or (sender.name, receiver.name) in self.cuts:
            self._no_answer(sender, post.address, is_certain=False)
        elif receiver.cluster is None:
            self._no_answer(sender, post.address, is_certain=True)
        elif self.rng.random() >= self.weather.lost:
            for _ in range(2 if self.rng.random() < self.weather.repeated else 1):
                is_late = self.rng.random() < self.weather.late
                delay_s = self.rng.uniform(*((0.5, 6.0) if is_late else self.weather.delay_s))
                self.clock.after(delay_s, lambda: receiver.feed(post.message))

    def _no_answer(self, sender, address, *, is_certain):
        # It matters only to an agent that has found no cluster.
        if not sender.cluster.id:
            event = NoAnswer(address, is_certain)
            self.clock.after(0.001 if is_certain else CONNECT_S, lambda: sender.feed(event))

    # ---- the checks

    def _watched(self, raft_type):
        class Watched(raft_type):
            """Notes each new entry's position, and that of the entry before it."""

            def __init__(self, me, now):
                super().__init__(me, now)
                self.added = []

            def _add_entry(self, entry, now):
                before = self.entry.position
                out = super()._add_entry(entry, now)
                self.added.append((self.entry.position, before))
                return out

            def lead_alone(self, term, entry, now):
                super().lead_alone(term, entry, now)
                self.added[-1] = (self.entry.position, None)

        return Watched

    def check(self, node):
        name = node.cluster.id
        if name and self._jobs.setdefault(name, node.job) != node.job:
            raise Violation(f"C5 {node.name} of the {node.job} job is in the cluster {name}")
        self._decisions.update(node.cluster.duplicates.decisions)
        standing = {
            (decision.kept, decision.yields)
            for decision in self._decisions
            if decision.is_accepted and decision.reverse() not in self._decisions
        }
        for kept, yields in sorted(standing):
            if (yields, kept) in standing:
                raise Violation(f"C6 {kept} and {yields} both yield")
        raft = node.cluster.raft
        for position, parent in raft.added:
            self._parents[name, position] = parent
            self._roots[name, position] = self._roots[name, parent] if parent else position
        raft.added.clear()
        if not raft.leads:
            return
        first = self.leaders.setdefault((name, raft.term), raft.me)
        if first != raft.me:
            raise Violation(f"C1 {first.id} and {raft.me.id} lead in term {raft.term}")
        if len(raft.entry.voters) > VOTERS_MAX:
            raise Violation(f"C3 {raft.me.id} has {len(raft.entry.voters)} voters")
        line = name, self._roots[name, raft.entry.position]
        known = self.committed.get(line)
        if known and raft.term > known[0] and not self._continues(name, raft.entry.position, known):
            raise Violation(f"C2 {raft.me.id} leads in term {raft.term} without entry {known}")
        own = raft.term, raft.committed
        if raft.committed and own != known:
            older, newer = sorted((own, known or own))
            if not self._continues(name, newer, older):
                raise Violation(f"C2 entries {older} and {newer} are committed, and fork")
            self.committed[line] = newer

    def _continues(self, cluster, newer, older):
        while newer is not None and newer > older:
            newer = self._parents[cluster, newer]
        return newer == older


class ClusterWorld:
    """One schedule: a cluster whose leaders write records, faults from the seed, and then peace."""

    FAULTS = (
        *("power", "kill", "leave", "stop", "forget", "notice"),
        *("cut_off", "cut_off_leader", "cut_off_leader", "halves", "one_way", "heal", "heal"),
    )

    def __init__(self, seed, *, nodes=0, endpoints=0, skew=None, fleet_type=Fleet, **types):
        self.rng = rng = fleet_rng(seed)
        self.clock = Clock()
        names = [f"n{number}" for number in range(nodes or rng.choice((3, 3, 4, 5, 5, 7)))]
        endpoints = names[: endpoints or rng.choice((1, 1, 3))]
        self.fleet = fleet_type(self.clock, rng, endpoints, **types)
        skew = rng.choice((1.0, 1.01, 3.0)) if skew is None else skew
        for name in names:
            node = self.fleet.add(name, speed=skew ** rng.uniform(-1, 1))
            self.clock.after(rng.uniform(0, 0.5), node.start)
        self.nodes = self.fleet.nodes
        self.done = []
        self.writes = True
        self._records = 0
        self._write_again()

    def _write_again(self):
        """Leaders write whenever they like. A job begins only with most of its nodes."""
        for node in self.fleet.living():
            if not self.writes or not node.leads or self.clock.now < node.stopped_until:
                continue
            with_it = [n for n in self.fleet.living() if n.cluster.id == node.cluster.id]
            is_first = not self._records and 2 * len(with_it) > len(self.nodes)
            if is_first or node.cluster.phase is JobPhase.TRAINS:
                self._records += 1
                node.write(JournalRecord("sim", "lighthouse", self._records, 0, history="h"))
        self.clock.after(self.rng.expovariate(3.0), self._write_again)

    def run_for(self, seconds):
        self.run_until(lambda: False, seconds)

    def run_until(self, is_reached, seconds):
        until = self.clock.now + seconds
        while not is_reached():
            if not self.clock.step(until):
                return False
        return True

    def is_settled(self):
        living = self.fleet.living()
        leader = self.fleet.leader()
        if leader is None or leader.cluster.phase is not JobPhase.TRAINS:
            return False
        raft = leader.cluster.raft
        count = min(len(living), VOTERS_MAX)
        agents = {node.cluster.me for node in living}
        return (
            raft.may_change_voters
            and len(raft.entry.voters) == count - 1 + count % 2
            and set(raft.entry.voters) <= agents
            and all(node.cluster.raft.leader == raft.me for node in living)
            and all(node.cluster.voters == raft.entry.voters for node in living)
        )

    def settle(self):
        if not self.run_until(self.is_settled, SETTLE_S):
            raise Violation(f"C4 not settled: {self.described()}")
        return self.fleet.leader()

    def described(self):
        return "; ".join(
            f"{c.me.id} in {c.id or 'none'}, term {c.raft.term}, {c.raft.role.name}, "
            f"voters {[voter.id for voter in c.voters]}"
            for c in (node.cluster for node in self.fleet.living())
        )

    def run(self, faults=12):
        """Return "ok", "forced", or what went wrong."""
        try:
            self.settle()
            self.fleet.weather = self.rng.choice(WEATHERS)
            for _ in range(faults):
                self.run_for(self.rng.choice((0.01, 0.3, 1.5, 1.5, 3.0, 6.0)))
                self._strike(self.rng.choice(self.FAULTS))
            return self._heal()
        except (Violation, AssertionError) as error:
            return f"VIOLATION {error} at {self.clock.now:.3f} s, after {', '.join(self.done)}"

    def _strike(self, kind):
        rng, fleet = self.rng, self.fleet
        living = fleet.living()
        if len(living) < 2:
            return
        node = rng.choice(living)
        if kind == "cut_off_leader" or rng.random() < 0.4:
            node = fleet.leader() or node
        self.done.append(f"{kind} {node.name}")
        if kind in ("power", "forget", "kill", "leave"):
            node.leave() if kind == "leave" else node.end(has_power=kind == "kill")
            if kind == "forget":
                node.remembered = ()
            down_s = rng.choice((0.01, 1.0, 4.0, 10.0))
            self.clock.after(down_s, lambda: node.cluster or node.start())
        elif kind == "notice":
            node.give_notice(rng.choice((0.1, 0.3, 1.0, 4.0)))
            self.clock.after(5.0, lambda: node.cluster or node.start())
        elif kind == "stop":
            node.stopped_until = self.clock.now + rng.choice((0.5, 2.0, 7.0))
        elif kind == "one_way":
            fleet.cuts |= {(rng.choice(living).name, other.name) for other in living} - {
                (other.name, other.name) for other in living
            }
        else:
            fleet.cuts.clear()
            if kind == "halves":
                fleet.cut_off(*rng.sample(sorted(self.nodes), len(self.nodes) // 2))
            elif kind != "heal":
                fleet.cut_off(node.name)

    def _heal(self):
        fleet = self.fleet
        fleet.cuts.clear()
        fleet.weather = CALM
        self.run_for(11.0)
        for node in self.nodes.values():
            if node.cluster is None:
                node.start()
        if not any(node.cluster.phase is JobPhase.TRAINS for node in fleet.living()):
            # All that knew of the job have died, so it begins anew.
            self._records = 0
        if self.run_until(self.is_settled, SETTLE_S):
            return "ok"
        waiting = [node for node in fleet.living() if node.cluster.phase is JobPhase.TRAINS]
        if fleet.leader() is None and waiting and not self._has_majority():
            waiting[0].feed(ForceLead())
            self.settle()
            return "forced"
        raise Violation(f"C4 not settled: {self.described()}")

    def _has_majority(self):
        clusters = [node.cluster for node in self.fleet.living()]
        newest = max((cluster.raft.entry for cluster in clusters), key=lambda e: e.position)
        alive = [cluster for cluster in clusters if cluster.me in newest.voters]
        return 2 * len(alive) > len(newest.voters)

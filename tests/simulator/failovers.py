"""Schedules in which each group has a node, and the nodes' agents elect the lighthouse.

Members, agents and lighthouses are those of world.py, with all its checks. The lighthouse's disk is
the cluster of raft_clusters.py. Each link leads through the proxy of its own node, which cuts it
when the node learns of another leader. Until then, a link to a lighthouse that is lost just stays
silent.
"""

import dataclasses
import random

from everstep.core.failover.cluster_inputs import ForceLead, Resign
from everstep.core.failover.raft import Raft
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.lighthouse.lighthouse import DuplicateSeen
from everstep.core.lighthouse.successor import Successor
from everstep.core.messages import LinkClosed
from tests.simulator.budgets import Climate, Faults
from tests.simulator.checkers import Violation
from tests.simulator.faults import Injector
from tests.simulator.lighthouse_node import LighthouseNode
from tests.simulator.network import Delays
from tests.simulator.raft_clusters import Fleet, fleet_rng
from tests.simulator.world import World

# Steps are slow, so that the seconds of an election cost few events.
STEADY = Climate(name="steady", delays=Delays(compute=(0.1, 0.2), transfer=(0.01, 0.3)))
STEPS = 12
POINTS = (
    *("lighthouse:Hello", "lighthouse:Ready", "lighthouse:Adopted", "lighthouse:Persist"),
    *("lighthouse:Persisted", "lighthouse:sent:Grant", "lighthouse:sent:Notice"),
    *("lighthouse:sent:Proposal", "lighthouse:sent:Switch", "Reduce", "VoteCast", "Recover"),
)


class Life(LighthouseNode):
    """The lighthouse of one leader in one term. A record is on its disk once it is committed."""

    def __init__(self, world, config, node):
        cluster = node.cluster
        name = f"{cluster.me.id}/{cluster.raft.term}"
        super().__init__(
            world, dataclasses.replace(config, record_id=f"lh{name}", history=f"h{name}")
        )
        self.node = node
        self.term = cluster.raft.term
        self.disk = cluster.raft.entry.record
        self._is_damaged = cluster.raft.entry.is_record_lost
        self._awaited = 0

    def start(self):
        if self.disk is None and not any(p.replica.holds_state for p in self._world.living()):
            # All state has died, and a new cluster counts its quorums from the beginning.
            self._world.checkers.forget_quorums()
        super().start()
        self._exchange_courses()

    def _exchange_courses(self):
        if self.machine is not None:
            self.ask(DuplicateSeen(self.node.cluster.duplicates.undecided(self.node.now)))
        # A fault may have ended this lighthouse meanwhile.
        if self.machine is not None:
            self.node.cluster.duplicates.course = self.machine.course()
            self._world.after(0.5, self._exchange_courses)

    def attach(self, link, end):
        if end.is_agent:
            self.agent_opened(link, end)
        else:
            self.on_opened(link, end.owner)
            self._links[link] = end

    def _write(self, record):
        self._writing = True
        self._awaited = self.node.write(record)

    def _is_durable(self):
        return self.node.cluster.raft.committed >= self._awaited

    def look(self):
        if self.machine is not None and self._writing and self._is_durable():
            self._world.faults.reached("lighthouse:Persisted", None)
            if self.machine is not None:
                self._writing = False
                self._drain_queue()


class End:
    """One link, as its lighthouse sees it. After it has lost anything, it carries nothing more."""

    def __init__(self, proxies, owner, node, life):
        self._proxies = proxies
        self.owner = owner
        self.is_agent = not hasattr(owner, "replica")
        self.node = node
        self.life = life
        self.is_hung = life is None

    def carries(self):
        self.is_hung = self.is_hung or not self._proxies.connects(self.node, self.life.node)
        return not self.is_hung

    def from_lighthouse(self, link, message):
        if self.carries():
            self.owner.from_lighthouse(link, message)

    def receive(self, link, message):
        if self.carries():
            self.owner.receive(link, message)

    def link_ends(self, link, detail):
        if self.carries():
            self.owner.link_ends(link, detail)

    def link_lost(self, *_):
        if self.carries():
            self.cut()

    def cut(self):
        self.owner.link_lost() if self.is_agent else self.owner.link_lost("cut by its proxy")


class Proxies:
    """Stands where other worlds have their one lighthouse, and leads each link to its leader."""

    is_up = True

    def __init__(self, world, config):
        self._world = world
        self.config = config
        self.logs = []
        self._ends = {}
        # By the name of a node: its lighthouse, and the leader that it last knew of.
        self._lives = {}
        self._followed = {}
        self._times_yielded = {}

    def life_of(self, name):
        """Return the lighthouse that this node follows."""
        leader = self._world.fleet.nodes[name].cluster.raft.leader
        return self._lives[leader.address.partition(":")[0]]

    @property
    def _life(self):
        leader = self._world.fleet.leader()
        return self._lives.get(leader.name) if leader is not None else None

    @property
    def machine(self):
        return self._life.machine if self._life is not None else None

    def start(self):
        """The lighthouses start with their nodes."""

    def rounds_opened(self):
        return []

    def ask(self, request):
        if self._life is not None:
            self._life.ask(request)

    def drain(self, replica_id):
        if self._life is not None:
            self._life.drain(replica_id)

    def connects(self, one, other):
        is_cut = (one.name, other.name) in self._world.fleet.cuts
        return one.has_power and other.has_power and not is_cut

    # ---- links

    def on_opened(self, link, process):
        self._open(link, process, process.replica_id)

    def agent_opened(self, link, agent):
        self._open(link, agent, agent._name.partition("/")[0])

    def _open(self, link, owner, name):
        node = self._world.fleet.nodes[name]
        leader = node.cluster.raft.leader if node.cluster is not None else None
        life = self._lives.get(leader.address.partition(":")[0]) if leader is not None else None
        is_served = life is not None and life.term == node.cluster.raft.term
        end = self._ends[link] = End(self, owner, node, life if is_served else None)
        if end.carries():
            life.attach(link, end)

    def on_message(self, link, message):
        end = self._ends.get(link)
        if end is not None and end.carries():
            end.life.on_message(link, message)

    def on_closed(self, link, detail):
        end = self._ends.pop(link, None)
        if end is not None and end.carries():
            end.life.on_closed(link, detail)

    def agent(self, event):
        end = self._ends.get(event.link)
        if isinstance(event, LinkClosed):
            self._ends.pop(event.link, None)
        if end is not None and end.carries():
            end.life.agent(event)

    def reset_hung_links(self):
        """Their TCP connections time out at last."""
        self._cut([link for link, end in self._ends.items() if end.is_hung])

    def _cut(self, links):
        for link in links:
            end = self._ends.get(link)
            if end is not None and end.owner._link == link and end.node.has_power:
                end.cut()

    # ---- a node's cluster has changed

    def changed(self, node):
        raft = node.cluster.raft if node.cluster is not None else None
        if raft and node.cluster.times_yielded > self._times_yielded.get(node.cluster, 0):
            self._times_yielded[node.cluster] = node.cluster.times_yielded
            self._world.kill_worker(node.name)
        life = self._lives.get(node.name)
        if life is not None and not (node.leads and raft.term == life.term):
            del self._lives[node.name]
            life.crash()
        if node.leads and node.name not in self._lives:
            life = self._lives[node.name] = self._world.life_type(self._world, self.config, node)
            life.logs = self.logs
            life.start()
        if node.name in self._lives:
            self._lives[node.name].look()
        if raft is None or raft.leader is None:
            return
        own = {link: end for link, end in self._ends.items() if end.node is node}
        if self._followed.get(node.name) != raft.leader:
            self._followed[node.name] = raft.leader
            self._cut(list(own))
        else:
            # The proxy has held these back while it knew of no leader.
            self._cut([link for link, end in own.items() if end.life is None])


class PointWatch(Injector):
    """Also runs the actions that wait for a point."""

    def __init__(self, world, faults):
        super().__init__(world, faults, ())
        self.actions = {}

    def reached(self, point, process):
        super().reached(point, process)
        if (action := self.actions.pop(point, None)) is not None and not self.is_calm:
            action()


class FailoverWorld(World):
    """`story(world)` runs once all groups train. Without one, the seed draws the faults."""

    def __init__(
        self,
        seed,
        *,
        groups,
        story=None,
        skew=1.0,
        life_type=Life,
        raft_type=Raft,
        cluster_type=RaftCluster,
        lighthouse_type=Successor,
        **others,
    ):
        super().__init__(
            seed,
            groups=groups,
            steps=STEPS,
            faults=Faults(),
            climate=STEADY,
            agents=True,
            lighthouse_type=lighthouse_type,
            lighthouse_node_type=Proxies,
            **others,
        )
        self.lighthouse.config = dataclasses.replace(self.lighthouse.config, min_replicas=1)
        self.proactive_recovery = True
        self.faults = PointWatch(self, Faults())
        self.life_type = life_type
        self._story = story or drawn_story
        self._skew = skew
        rng = fleet_rng(seed)
        self.fleet = Fleet(self.clock, rng, ["g0"], raft_type, cluster_type)
        self._without_power = set()

    def start_process(self, replica_id):
        if replica_id in self._without_power:
            return
        node = self.fleet.nodes.get(replica_id)
        if node is None:
            node = self.fleet.add(replica_id, self._skew ** self.fleet.rng.uniform(-1, 1))
            node.on_change = lambda: self.lighthouse.changed(node)
        if node.cluster is None:
            node.start()
        super().start_process(replica_id)

    def _run_schedule(self):
        for number in range(self.groups):
            self.after(self.rng.uniform(0, 0.05), lambda n=number: self.start_process(f"g{n}"))
        self.run_for(3.0)
        self.until_step_of(list(self.processes), 30.0)
        self._story(self)
        self.repair()
        self._heal()
        self.after(20.0, self._force_lead_if_needed)

    def _force_lead_if_needed(self):
        """The operator does what a minority asks for, on the node that has trained the furthest."""
        if self.fleet.leader() is None and self.living():
            self.operator.did.append("force-lead")
            self.checkers.may_fork = True
            furthest = max(self.living(), key=lambda process: process.replica.step)
            self.fleet.nodes[furthest.replica_id].feed(ForceLead())

    def _check_flapping(self):
        """A partition is no broken path between two groups."""

    # ---- for stories

    @property
    def leader(self):
        """The name of the node that leads, or of any living one if none does."""
        return (self.fleet.leader() or self.fleet.living()[0]).name

    def others(self, *names):
        return [node.name for node in self.fleet.living() if node.name not in names]

    def run_for(self, seconds):
        self._run_until(lambda: False, self.now + seconds)

    def steps_of(self, names):
        return [self.processes[name].replica.step for name in names]

    def until_step_of(self, names, within_s):
        """Run until these groups commit two more steps, of which the first may be under way."""
        goal = max(self.steps_of(names)) + 2
        if not self._run_until(lambda: min(self.steps_of(names)) >= goal, self.now + within_s):
            raise Violation(f"I7 groups {names} have not continued within {within_s:g} s")

    def at_point(self, point, action, within_s=10.0):
        """Do it when anybody reaches the point. Return whether that has happened in time."""
        self.faults.actions[point] = action
        is_done = self._run_until(lambda: point not in self.faults.actions, self.now + within_s)
        self.faults.actions.pop(point, None)
        return is_done

    def lose_power(self, name):
        self.faults.done.append(f"power {name}")
        self._without_power.add(name)
        self.fleet.nodes[name].end(has_power=False)
        process = self.processes[name]
        process.kill(is_noticed=False)
        self.agents.of(process).die()

    def give_notice(self, name, seconds):
        """The node's agent resigns, and its worker trains on until the power is cut."""
        self.faults.done.append(f"notice {name}")
        self.fleet.nodes[name].feed(Resign())
        self.after(seconds, lambda: self.lose_power(name))

    def power_on(self, name):
        self._without_power.discard(name)
        self.restart(name)

    def kill_worker(self, name, back_after_s=0.2):
        self.faults.done.append(f"kill {name}")
        self.processes[name].kill()
        self.after(back_after_s, lambda: self.restart(name))

    def cut_off(self, *names):
        self.faults.done.append(f"cut_off {'+'.join(names)}")
        self.fleet.cut_off(*names)
        for one, other in self.fleet.cuts:
            self.collectives_of(0).break_path(one, other, float("inf"))

    def repair(self):
        self.fleet.cuts.clear()
        self.collectives_of(0).repair_paths()
        self.lighthouse.reset_hung_links()


def drawn_story(world):
    """Nodes lose power and networks split, at any time or at a point of the protocol."""
    rng = random.Random(f"story {world.seed}")

    def strike():
        living = world.others()
        victim = world.leader if rng.random() < 0.7 else rng.choice(living)
        kind = rng.choice(("power", "power", "cut_off", "halves", "stop"))
        if kind == "power" and len(living) > 2:
            world.lose_power(victim)
            if rng.random() < 0.7:
                world.after(rng.choice((0.1, 2.0, 6.0)), lambda: world.power_on(victim))
        elif kind == "stop":
            world.faults.done.append(f"stop the voter {victim}")
            world.fleet.nodes[victim].stopped_until = world.now + rng.choice((1.0, 2.0, 5.0))
        elif kind == "halves":
            world.cut_off(*rng.sample(living, len(living) // 2))
        else:
            world.cut_off(victim)

    for _ in range(rng.choice((1, 2, 3, 4))):
        if rng.random() < 0.6:
            world.kill_worker(rng.choice(world.others()), rng.choice((0.0, 0.2, 2.0)))
        world.at_point(rng.choice(POINTS), strike, within_s=3.0)
        world.run_for(rng.choice((0.5, 1.5, 2.5, 4.0, 8.0)))
        if rng.random() < 0.7:
            world.repair()
            world.run_for(rng.choice((0.0, 1.0, 4.0)))

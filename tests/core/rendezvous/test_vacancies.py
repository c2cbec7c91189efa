"""Nodes that wait in vain go to a replica group that lacks one."""

import pytest

from everstep.core.messages import Effect, SendToNodes
from everstep.core.rendezvous.node_messages import (
    ExcludeNode,
    HostStore,
    JoinRound,
    LeaveRendezvous,
    NodeHeartbeat,
    NodeHello,
    NodeRefusal,
    NodeRefused,
    NodeSpec,
    RoundComplete,
    RoundInfo,
    StoreHosted,
)
from everstep.core.rendezvous.rendezvous import LinkClosed, RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage
from everstep.core.rendezvous.vacancies import Vacancies

LAST_CALL_S = 5.0
ENOUGH_S = 6.0


class Job:
    """Its groups need two nodes each. A node is called by a letter, and does what it is told."""

    def __init__(self, groups_to_choose_from: int = 0, *, are_places_kept: bool = False) -> None:
        self._are_places_kept = are_places_kept
        self._specs: dict[str, NodeSpec] = {}
        self._rounds: dict[str, RoundInfo] = {}
        self._groups_to_choose_from = groups_to_choose_from
        self._vacancies = Vacancies()
        self._groups: dict[str, RendezvousMachine] = {}
        self._links: dict[str, int] = {}
        self.places: dict[str, str] = {}
        self._numbers = iter(range(1, 1000))
        self._now = 0.0

    def start(self, node: str, group: str, *, may_go: bool = True) -> None:
        if group not in self._groups:
            config = RendezvousConfig(group=group, life=group)
            self._groups[group] = RendezvousMachine(config, vacancies=self._vacancies)
        self._links[node], self.places[node] = next(self._numbers), group
        spec = NodeSpec(
            node_id=node,
            nonce=node,
            min_nodes=2,
            max_nodes=2,
            any_group=may_go,
            groups_to_choose_from=self._groups_to_choose_from,
            last_call_s=LAST_CALL_S,
            is_of_replica_group=self._are_places_kept,
        )
        self._specs[node] = spec
        self._say(node, NodeHello(group=group, node=spec, is_joining=True))

    def kill(self, node: str) -> None:
        """The others of its group ask for the next round."""
        group = self.places.pop(node)
        self._perform(group, self._groups[group].receive(LinkClosed(self._links[node]), self._now))
        self.wait(0.1)
        for other in [other for other, of in self.places.items() if of == group]:
            self._say(other, JoinRound())

    def go_through_outage(self, *, first_back: str, others_after_s: float) -> None:
        """Close all links for a minute. Some nodes are back first, and the others come later."""
        places, self.places = self.places, {}
        for node, group in places.items():
            closed = LinkClosed(self._links[node])
            self._perform(group, self._groups[group].receive(closed, self._now))
        self.wait(60.0)
        for node, group in places.items():
            if node in first_back:
                self._reconnect(node, group)
        self.wait(others_after_s)
        for node, group in places.items():
            if node not in first_back:
                self._reconnect(node, group)

    def _reconnect(self, node: str, group: str) -> None:
        self._links[node], self.places[node] = next(self._numbers), group
        last = self._rounds.get(node)
        hello = NodeHello(
            group=group,
            node=self._specs[node],
            lighthouse=group,
            last=last,
            is_member=last is not None,
            is_joining=last is None,
        )
        self._say(node, hello)

    def leave(self, node: str) -> None:
        self._say(node, LeaveRendezvous())
        del self.places[node]

    def exclude(self, node: str) -> None:
        """The others of its group ask for the next round."""
        self._say(node, ExcludeNode("ECC errors"))
        group = self.places[node]
        self.leave(node)
        for other in [other for other, of in self.places.items() if of == group]:
            self._say(other, JoinRound())

    def wait(self, seconds: float) -> None:
        """With a heartbeat of every node each second."""
        until = self._now + seconds
        while self._now < until:
            self._now = min(until, self._now + 1)
            for node in list(self.places):
                self._say(node, NodeHeartbeat())
            for group, machine in self._groups.items():
                self._perform(group, machine.tick(self._now))

    def trains(self) -> dict[str, list[str]]:
        found = {group: machine.status()["ranks"] for group, machine in self._groups.items()}
        return {
            group: sorted(ranks)
            for group, ranks in found.items()
            if isinstance(ranks, dict) and ranks
        }

    def _say(self, node: str, message: object) -> None:
        group = self.places[node]
        effects = self._groups[group].receive(NodeMessage(self._links[node], message), self._now)  # type: ignore[arg-type]
        self._perform(group, effects)

    def _perform(self, group: str, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendToNodes):
                for node in [node for node, link in self._links.items() if link in effect.links]:
                    self._receive(node, effect.message)

    def _receive(self, node: str, message: object) -> None:
        match message:
            case HostStore(round_):
                self._say(node, StoreHosted(round_, "here:1"))
            case RoundComplete(info):
                self._rounds[node] = info
            case NodeRefused(NodeRefusal.NEEDED_ELSEWHERE, needed_in=group):
                self.start(node, group)


@pytest.fixture
def job() -> Job:
    """Groups 0 and 1 train on a and b, c and d."""
    found = Job()
    for node, group in zip("abcd", "0011", strict=True):
        found.start(node, group)
    assert found.trains() == {"0": ["a", "b"], "1": ["c", "d"]}
    return found


def test_a_spare_takes_a_place_in_another_group_once_its_own_node_is_not_back_in_time(
    job: Job,
) -> None:
    job.start("e", "0")
    job.wait(ENOUGH_S)
    job.kill("d")
    job.wait(LAST_CALL_S - 1)
    assert job.trains() == {"0": ["a", "b"]}
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"], "1": ["c", "e"]}


def test_two_groups_that_lost_a_node_each_become_one_that_trains(job: Job) -> None:
    job.kill("a")
    job.kill("d")
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["b", "c"]}
    job.start("f", "1")
    job.start("g", "0")
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["b", "c"], "1": ["f", "g"]}


def test_spares_take_the_places_of_a_group_that_died_and_not_of_one_that_left(job: Job) -> None:
    job.start("e", "0")
    job.start("f", "0")
    job.leave("c")
    job.leave("d")
    job.wait(ENOUGH_S)
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"]}
    job.start("c", "1")
    job.start("d", "1")
    job.kill("c")
    job.kill("d")
    job.wait(ENOUGH_S)
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"], "1": ["e", "f"]}


def test_spares_take_the_places_of_nodes_that_are_excluded_the_first_at_once(job: Job) -> None:
    for spare in "efg":
        job.start(spare, "0")
    job.exclude("d")
    job.wait(1)
    assert job.trains() == {"0": ["a", "b"], "1": ["c", "g"]}
    job.exclude("c")
    job.exclude("g")
    job.wait(2 * ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"], "1": ["e", "f"]}


def test_a_node_whose_group_the_operator_named_stays_there(job: Job) -> None:
    job.start("e", "0", may_go=False)
    job.kill("d")
    job.wait(ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"]}


def test_nodes_that_all_count_from_0_fill_the_announced_groups_and_no_more() -> None:
    job = Job(groups_to_choose_from=3)
    for node in "abcdefg":
        job.start(node, "0")
    job.wait(6 * ENOUGH_S)
    trains = job.trains()
    assert {group: len(nodes) for group, nodes in trains.items()} == {"0": 2, "1": 2, "2": 2}
    assert trains["0"] == ["a", "b"]
    job.wait(6 * ENOUGH_S)
    assert job.trains() == trains


def test_a_node_that_finds_its_place_taken_leaves_a_group_to_the_nodes_that_come_for_it() -> None:
    job = Job(groups_to_choose_from=2)
    for node in "abc":
        job.start(node, "0")
    job.wait(LAST_CALL_S - 1)
    for node in "de":
        job.start(node, "1")
    job.wait(3 * ENOUGH_S)
    assert job.trains() == {"0": ["a", "b"], "1": ["d", "e"]}
    assert job.places["c"] == "0"


def test_spares_that_are_back_first_from_an_outage_do_not_replace_a_group_that_lives() -> None:
    job = Job(are_places_kept=True)
    for node, group in zip("abcdef", "001100", strict=True):
        job.start(node, group)
    job.go_through_outage(first_back="abef", others_after_s=3.0)
    job.wait(30.0)
    assert job.trains() == {"0": ["a", "b"], "1": ["c", "d"]}
    assert (job.places["e"], job.places["f"]) == ("0", "0")

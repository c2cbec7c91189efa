"""An object to which several others refer is saved once, and is still shared after a resume."""

import pickle
from types import SimpleNamespace as Thing

import pytest

from everstep.memory.merge import merge_ranks
from everstep.state.contents.differences import AllowedDifferences
from tests.memory.states import load, saved, views

WORDS = {f"word{number}": number for number in range(2000)}


class Reader:
    """It takes its state out of the objects that it gets, and keeps none of them."""

    def __init__(self, settings, seen):
        self.settings, self.seen = settings, seen

    def state_dict(self):
        return {"settings": self.settings, "seen": self.seen}

    def load_state_dict(self, state):
        self.loaded_rate = state["settings"].rate
        self.seen.clear()
        self.seen.extend(state["seen"])


def league(ratings):
    players = [Thing(rating=it) for it in ratings]
    for player in players:
        player.rivals = [it for it in players if it is not player]
    return players


@pytest.mark.parametrize("make", [lambda words: Thing(words=words), dict, list, set])
def test_a_shared_value_is_saved_once_and_stays_the_scripts_own(make):
    def objects(vocabulary, count):
        examples = [Thing(index=it, vocabulary=vocabulary) for it in range(count)]
        return {"hard": examples, "data": {"vocabulary": vocabulary}}

    before = objects(make(WORDS), 100)
    files = saved(before)
    assert len(files[0]) < 2 * len(pickle.dumps(before))

    vocabulary = make({})
    after = objects(vocabulary, 0)
    load(files, after)
    assert after == before
    assert all(it.vocabulary is vocabulary for it in after["hard"])


def test_objects_that_list_each_other_are_restored_in_place():
    before = league(range(200))
    for player in before:
        player.rivals.reverse()
    files = saved({"players": before})

    players = league([0] * 200)
    own = list(players)
    load(files, {"players": players})

    assert [it.rating for it in own] == list(range(200))
    assert list(map(id, own[0].rivals)) == list(map(id, own[:0:-1]))


@pytest.mark.parametrize("count", [20, pytest.param(400, marks=pytest.mark.soak(release=True))])
def test_an_object_is_restored_without_the_one_that_has_its_shared_values(count):
    players = league(range(count))
    files = saved({"players": players, "best": {"player": players[7]}})
    best = {}

    load(files, {"best": best}, allowed=AllowedDifferences(optional=["players"]))
    read = merge_ranks(lambda _: views(files), 2, names=["best"])

    assert list(read) == ["best"]
    for player in (best["player"], read["best"]["player"]):
        assert [player.rating, *(it.rating for it in player.rivals[-2:])] == [
            7,
            count - 2,
            count - 1,
        ]
        assert player.rivals[0].rivals[6] is player


def test_load_state_dict_gets_complete_values_that_it_may_overwrite():
    def objects(rate, seen):
        settings = Thing(rate=rate)
        return {"all": {"reader": Reader(settings, seen), "settings": settings, "seen": seen}}

    after = objects(0.0, [])
    load(saved(objects(0.5, [1, 2])), after)

    assert (after["all"]["reader"].loaded_rate, after["all"]["seen"]) == (0.5, [1, 2])


def test_a_resize_combines_values_that_refer_to_shared_ones(job):
    source = """
    from types import SimpleNamespace as Thing
    dist.init_process_group("gloo")
    model = torch.nn.Linear(1, 1).requires_grad_(False)
    torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
    optimizer = torch.optim.SGD(model.parameters())
    words, seen = Thing(size=0), []
    state = {"words": words, "seen": seen, "again": seen, "hard": [], "last": None}
    players = [Thing(wins=0) for _ in range(12)]
    for player in players:
        player.rivals = [it for it in players if it is not player]
    rules = {"state.hard": "sum", "state.seen": "sum", "state.last": "first"}
    objects = {"model": model, "optimizer": optimizer, "state": state}
    memory = es.MemoryCheckpointer(objects, directory="resume", resizable=True, per_rank=rules)
    for step in memory.steps(int(sys.argv[1])):
        print("began", step, RANK, words.size, seen, state["again"] is seen, players[3].wins,
              [(it.rank, it.words.size) for it in state["hard"]], state["last"], flush=True)
        optimizer.step()
        words.size += 1
        players[3].wins += 1
        seen.append(RANK)
        state["hard"].append(Thing(rank=RANK, words=words))
        state["last"] = Thing(rank=RANK, words=words)
    """
    job(source, "1", options="--nproc-per-node 3").wait()

    began = sorted(job(source, "2", options="--nproc-per-node 2").wait().said("began"))

    last = "namespace(rank=0, words=namespace(size=1))"
    assert began == [
        f"1 0 1 [0, 1] True 1 [(0, 1), (1, 1)] {last}",
        f"1 1 1 [2] True 1 [(2, 1)] {last}",
    ]

"""The real machines in the virtual world: seeds, budgets and schedules end well, and a seed is a bug report."""

from pathlib import Path

import pytest

from everstep.core.member.replica import Replica
from tests.simulator.__main__ import Size, main
from tests.simulator.budgets import CLIMATES, SLOW_TRANSFERS, Climate, Faults, Trigger
from tests.simulator.sabotage.sabotage import CommitsOnItsOwnVote
from tests.simulator.schedules import (
    HASTY,
    HEAVY,
    LAN,
    MODEL_BUDGETS,
    MOVING_STATE,
    OFFERS,
    SCRIPTED,
)
from tests.simulator.world import World
from tests.support.processes import Spawner
from tests.support.variants import with_quick

SEEDS_FILE = Path(__file__).with_name("seeds.txt")


def _regression_seeds() -> list[tuple[int, int, int, str]]:
    rows = []
    for line in SEEDS_FILE.read_text().splitlines():
        if line and not line.startswith(("#", "--")):
            seed, groups, steps, what = line.split(maxsplit=3)
            rows.append((int(seed), int(groups), int(steps), what))
    return rows


@pytest.mark.parametrize(
    ("seed", "groups", "steps", "what"), _regression_seeds(), ids=lambda value: str(value)[:40]
)
@pytest.mark.parametrize(
    "has_relays", [False, pytest.param(True, marks=pytest.mark.soak(release=True))]
)
def test_a_seed_that_once_failed_ends_well(
    seed: int, groups: int, steps: int, what: str, has_relays: bool
) -> None:
    outcome = World(seed, groups=groups, steps=steps, has_relays=has_relays).run()
    assert outcome.is_ok, f"{outcome} ({what})"


@pytest.mark.parametrize(
    "options", [line for line in SEEDS_FILE.read_text().splitlines() if line.startswith("--")]
)
def test_a_seed_of_another_kind_that_once_failed_ends_well(options):
    assert main(options.partition("#")[0].split()) == 0


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 80), marks=pytest.mark.soak)])
def test_mixed_faults_end_well(seeds: range) -> None:
    for seed in seeds:
        outcome = World(seed, groups=2 + seed % 6, steps=8 + seed % 9).run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak(release=True))])
def test_groups_that_join_step_the_same_optimizer_as_the_others(ranks: int) -> None:
    """In a GAN's loop each iteration has several steps."""
    for seed in range(12 // ranks):
        outcome = World(
            seed, groups=2 + seed % 3, steps=8, optimizers=2 + seed % 2, ranks=ranks
        ).run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize(
    "name",
    with_quick(
        MODEL_BUDGETS,
        "rnd3",
        "stk2",
        "fork3",
        "ep3",
        "crash3b",
        "susp3",
        "link2",
        "veto3",
        "join2",
        "joinlh",
        "lhlh3",
        "errs3",
    ),
)
def test_a_budget_of_the_model_ends_well(name: str) -> None:
    groups, faults = MODEL_BUDGETS[name]
    for seed in range(2):
        for climate in (LAN, HASTY):
            outcome = World(seed, groups=groups, steps=6, faults=faults, climate=climate).run()
            assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize("name", SCRIPTED)
def test_a_schedule_that_broke_a_draft_ends_well(name: str) -> None:
    groups, triggers = SCRIPTED[name]
    for seed in range(3):
        outcome = World(
            seed, groups=groups, steps=6, faults=Faults(), triggers=triggers, climate=LAN
        ).run()
        assert outcome.result == "ok", str(outcome)
        assert outcome.faults, "the schedule never reached its points"


@pytest.mark.parametrize("name", OFFERS)
def test_a_fault_while_live_state_is_served_ends_well(name: str) -> None:
    groups, triggers = OFFERS[name]
    for seed in range(1):
        world = World(
            seed, groups=groups, steps=6, faults=Faults(), triggers=triggers, climate=SLOW_TRANSFERS
        )
        outcome = world.run()
        assert outcome.is_ok, str(outcome)
        assert world.faults.is_spent, f"{outcome}: the schedule never reached its points"


@pytest.mark.parametrize(
    "seeds", [range(5), pytest.param(range(16), marks=pytest.mark.soak(release=True))]
)
def test_faults_while_state_moves_most_of_the_time_end_well(seeds: range) -> None:
    for seed in seeds:
        outcome = World(
            seed, groups=2 + seed % 4, steps=8, faults=MOVING_STATE, climate=SLOW_TRANSFERS
        ).run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize(
    "climate",
    [LAN, pytest.param(HEAVY, marks=pytest.mark.soak(release=True))],
    ids=lambda climate: str(climate.name),
)
def test_without_faults_there_is_no_round_and_nobody_is_evicted(climate: Climate) -> None:
    """Long compute and slow transfers are no failures: heartbeats continue."""
    for seed in range(5):
        world = World(seed, groups=4, steps=6, faults=Faults(), climate=climate)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        events = [log.event for log in world.lighthouse.logs]
        assert "round opened" not in events
        assert "member evicted" not in events


def test_a_lighthouse_that_was_stopped_accuses_nobody() -> None:
    for seed in range(10):
        stop = Trigger(point="VoteEnded", fault="lighthouse_stop", nth=9, seconds=5.0)
        world = World(seed, groups=4, steps=6, faults=Faults(), triggers=(stop,), climate=LAN)
        assert world.run().result == "ok"
        assert "round opened" not in [log.event for log in world.lighthouse.logs]


def test_a_switch_that_fails_for_a_moment_costs_nobody_his_place() -> None:
    for seed in range(10):
        switch = Trigger(point="VoteEnded", fault="switch", nth=9, seconds=2.5)
        world = World(seed, groups=4, steps=6, faults=Faults(), triggers=(switch,), climate=LAN)
        assert world.run().result == "ok"
        assert "member evicted" not in [log.event for log in world.lighthouse.logs]
        assert {process.replica.evictions for process in world.living()} == {0}


@pytest.mark.parametrize(
    "seeds", [range(15), pytest.param(range(60), marks=pytest.mark.soak(release=True))]
)
def test_faults_while_all_are_asked_to_leave_end_well(seeds: range) -> None:
    ended = 0
    for seed in seeds:
        faults = Faults(drain=3, kill=1, link=1, stall=1, join=seed % 2, lighthouse=seed % 3 == 0)
        world = World(seed, groups=2 + seed % 2, steps=8, faults=faults)
        outcome = world.run()
        assert outcome.is_ok, str(outcome)
        ended += "job ended" in [log.event for log in world.lighthouse.logs]
    assert ended


@pytest.mark.parametrize(
    "seeds", [range(5), pytest.param(range(20), marks=pytest.mark.soak(release=True))]
)
def test_a_broken_path_costs_a_few_rounds_and_the_others_continue(seeds: range) -> None:
    for seed in seeds:
        broken = Faults(
            broken_path=1 + seed % 3, kill=seed % 2, link=seed % 3 == 0, join=seed % 5 == 0
        )
        world = World(seed, groups=2 + seed % 5, steps=8, faults=broken)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        assert any("broken_path" in fault for fault in outcome.faults)


@pytest.mark.parametrize(
    "seeds", [range(6), pytest.param(range(20), marks=pytest.mark.soak(release=True))]
)
def test_who_differs_from_the_others_takes_over_their_state_and_costs_no_step(seeds: range) -> None:
    for seed in seeds:
        world = World(seed, groups=4, steps=8, faults=Faults(differ=2), climate=LAN)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        rounds = [log.fields["cause"] for log in world.lighthouse.rounds_opened()]
        assert len(rounds) <= outcome.faults.count("differ")
        assert {process.replica.member.replica_id for process in world.living()} == {
            "g0",
            "g1",
            "g2",
            "g3",
        }


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_newcomer_that_differs_incurably_ends_alone_and_costs_no_step(ranks: int) -> None:
    faults = Faults(differ=1, is_incurable=True)
    for seed in range(10):
        world = World(seed, groups=4, ranks=ranks, steps=8, faults=faults, climate=LAN)
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        assert len(world.living()) == 4 - outcome.faults.count("differ")


@pytest.mark.parametrize(
    "seeds", [range(8), pytest.param(range(40), marks=pytest.mark.soak(release=True))]
)
@pytest.mark.parametrize("is_incurable", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_faults_while_members_differ_end_well(seeds: range, is_incurable: bool) -> None:
    for seed in seeds:
        faults = Faults(
            differ=4,
            is_incurable=is_incurable,
            kill=2,
            join=1,
            link=2,
            error=2,
            lighthouse=1,
            stall=1,
        )
        outcome = World(seed, groups=3 + seed % 3, steps=8, faults=faults).run()
        assert outcome.is_ok, str(outcome)


def test_joiners_that_take_long_hold_nobody_up_for_ever() -> None:
    for seed in range(5):
        outcome = World(seed, groups=2, steps=6, faults=Faults(join=2), climate=HEAVY).run()
        assert outcome.result == "ok", str(outcome)


def test_every_climate_is_drawn() -> None:
    drawn = {World(seed, groups=2, steps=1).climate.name for seed in range(60)}
    assert drawn == {climate.name for climate in (*CLIMATES, SLOW_TRANSFERS)}


def test_the_same_seed_gives_the_same_schedule_whatever_the_hash_seed(spawn: Spawner) -> None:
    script = (
        "import hashlib\nfrom tests.simulator.world import World\n"
        "for seed in (7, 19, 31):\n"
        "    world, lines = World(seed, groups=4, steps=10), []\n"
        "    world.trace = lines.append\n"
        "    print(world.run(), hashlib.sha256('\\n'.join(lines).encode()).hexdigest(), flush=True)\n"
    )
    children = [
        spawn(["-c", script], env={"PYTHONHASHSEED": hash_seed}) for hash_seed in ("1", "2")
    ]
    outputs = [[child.read_line() for _ in range(3)] for child in children]
    assert [child.wait() for child in children] == [0, 0]
    assert outputs[0] == outputs[1]


def test_the_command_prints_one_line_for_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "7", "--groups", "3", "--steps", "8"]) == 0
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("seed 7: ok; ")


@pytest.mark.parametrize("kind", ["outages", "failover"])
def test_catching_up_and_gpus_combine_with_a_lighthouse_that_fails(kind: str) -> None:
    size = Size((3, 3), (1, 1), 8, allows_catch_up=True, has_gpus=True, **{kind: True})
    world = size.world(0, Replica)
    assert (world.allows_catch_up, world.has_gpus) == (True, True)


@pytest.mark.parametrize(
    "words",
    [
        "--failover --minutes",
        "--failover --outages",
        "--failover --ranks=2",
        "--outages --minutes",
        "--outages --steps=5",
        "--rendezvous --gpus",
        "--groups=1000 --catch-up",
    ],
)
def test_the_command_refuses_a_switch_that_it_would_ignore(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(words.split())
    ignored = words.split()[1].partition("=")[0]
    assert f"{ignored} does not combine" in capsys.readouterr().err


def test_a_failing_seed_prints_the_command_that_reproduces_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert (
        main(["--seed", "8", "--groups", "2", "--steps", "8"], replica_type=CommitsOnItsOwnVote)
        == 1
    )
    what, how = capsys.readouterr().out.splitlines()
    assert "VIOLATION" in what
    assert how == "reproduce: python -m tests.simulator --seed 8 --groups 2 --steps 8 --trace"

"""The lighthouse's machine fails, and no step is lost that a living member held (losses.py)."""

import itertools
from collections.abc import Callable

import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from tests.simulator.outages import JOURNALS, OutageWorld
from tests.simulator.sabotage import sabotaged_records as sabotaged
from tests.simulator.scenarios.scripted_faults import Story

FATES = ("dies", "is spared", "is heard soon", "is heard late")


def after_a_rejoin(journal: str, fates: tuple[str, ...]) -> Callable[[Story], None]:
    def plot(story: Story) -> None:
        old = story.lighthouse.disk
        story.die_and_rejoin("g1")
        story.wait(5.0)
        groups = {f"g{number}": fate for number, fate in enumerate(fates)}
        story.blackout(old if journal == "old" else journal, **groups)
        story.wait(26.0)

    return plot


def an_old_record_meets_who_was_evicted(others: str, restarts: int = 0) -> Callable[[Story], None]:
    def plot(story: Story) -> None:
        old = story.lighthouse.disk
        story.processes["g0"].cut_off(6.0)
        story.wait(5.0)
        story.blackout(old, g1=others)
        story.wait(15.0)
        for _ in range(restarts):
            story.blackout()
        story.wait(11.0)

    return plot


def the_survivors_die(story: Story) -> None:
    story.processes["g1"].cut_off(6.0)
    story.wait(5.0)
    story.processes["g0"].kill()
    story.wait(2.0)
    story.restart("g0")


def the_record_of_an_earlier_end_is_put_back(story: Story) -> None:
    for process in story.living():
        process.leave()
    story.wait(2.0)
    ended = story.lighthouse.disk
    for group in list(story.processes):
        story.restart(group)
    story.wait(4.0)
    story.blackout(ended)
    story.wait(2.0)


def who_named_a_late_group_dies(story: Story) -> None:
    story.blackout("empty", g1="is heard late")
    story.wait(1.0)
    story.die_and_rejoin("g0")
    story.wait(26.0)


A_FORK = an_old_record_meets_who_was_evicted("is heard late")
A_FORK_AND_A_RESTART = an_old_record_meets_who_was_evicted("is heard late", restarts=1)
THE_HOLDER_IS_LATE = after_a_rejoin("behind", ("dies", "is heard late"))
SABOTAGES = {
    sabotaged.TakesARestartForProof: (A_FORK, "I8"),
    sabotaged.ForgetsTheGapsOfEarlierStarts: (A_FORK_AND_A_RESTART, "I8"),
    sabotaged.EvictsForTheDead: (the_survivors_die, "I8"),
    sabotaged.BelievesTheEnd: (the_record_of_an_earlier_end_is_put_back, "I8"),
    sabotaged.ChecksBeforeItLearns: (THE_HOLDER_IS_LATE, "I8"),
    sabotaged.BeginsBesideTheMissed: (who_named_a_late_group_dies, "I9"),
    sabotaged.OverwritesConflictingState: (A_FORK, "I8"),
    sabotaged.WritesOnlyTheProposal: (THE_HOLDER_IS_LATE, "I10"),
    sabotaged.AlwaysTrustsRecord: (an_old_record_meets_who_was_evicted("is spared"), "I11"),
    sabotaged.KeepsTheWayOutToItself: (A_FORK, "STUCK"),
}


@pytest.mark.parametrize("lighthouse", SABOTAGES, ids=lambda lighthouse: lighthouse.__name__)
def test_a_lighthouse_that_lets_the_record_beat_the_living_is_caught(
    lighthouse: type[LighthouseMachine],
) -> None:
    plot, finding = SABOTAGES[lighthouse]
    for seed in range(5):
        outcome = Story(seed, plot, groups=2, lighthouse_type=lighthouse).run()
        if not outcome.is_ok:
            assert f"{finding} " in outcome.result
            assert Story(seed, plot, groups=2).run().result == "ok", "it is well with the rule"
            return
    pytest.fail("no seed catches it")


def a_new_history_begins_beside_who_was_evicted(story: Story) -> None:
    story.processes["g1"].cut_off(12.0)
    story.wait(5.0)
    story.die_and_rejoin("g0")
    story.wait(8.0)


@pytest.mark.parametrize("plot", [the_survivors_die, a_new_history_begins_beside_who_was_evicted])
def test_no_agent_ends_a_group_that_was_evicted_once_those_are_dead_that_continued(plot) -> None:
    for seed in range(4):
        outcome = Story(seed, plot, groups=2, agents=True).run()
        assert outcome.result == "ok", str(outcome)


def test_no_agent_ends_a_group_for_an_old_record_that_has_never_heard_it() -> None:
    def plot(story: Story) -> None:
        old = story.lighthouse.disk
        story.processes["g0"].cut_off(6.0)
        story.wait(5.0)
        story.blackout(old, g1="is heard late")
        # The agent is back a moment before its worker.
        story.agents.of(story.processes["g1"]).cut_off(story.now + 23.0)
        story.wait(26.0)

    for seed in range(4):
        outcome = Story(seed, plot, groups=2, agents=True).run()
        assert outcome.result == "ok", str(outcome)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("groups", [2, pytest.param(3, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "journal",
    [
        pytest.param(it, marks=() if it == "old" else pytest.mark.soak(release=True))
        for it in dict.fromkeys(JOURNALS)
    ],
)
def test_whoever_dies_with_the_lighthouse_or_is_heard_late_nothing_is_lost(
    journal: str, groups: int
) -> None:
    for seed, fates in enumerate(itertools.product(FATES, repeat=groups)):
        story = Story(seed, after_a_rejoin(journal, fates), groups)
        outcome = story.run()
        assert outcome.result == "ok", f"{fates}: {outcome}"
        if journal in ("whole", "behind", "old") and set(fates) != {"dies"} and groups == 2:
            histories = {process.replica.lineage.history for process in story.living()}
            assert histories == {f"h{seed}-1.1"}, fates
            assert not story.operator.did, fates


@pytest.mark.parametrize(
    "agents",
    [pytest.param(False, marks=pytest.mark.soak(release=True)), True],
    ids=["alone", "with agents"],
)
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 12), marks=pytest.mark.soak)])
def test_drawn_outages_lose_nothing(agents: bool, seeds: range) -> None:
    outcomes = [OutageWorld(seed, groups=2 + seed % 3, agents=agents).run() for seed in seeds]
    assert [str(outcome) for outcome in outcomes if not outcome.is_ok] == []

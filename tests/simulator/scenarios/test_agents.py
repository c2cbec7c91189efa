"""Simulated agents report deaths and process states, kill workers, and fail. All checkers apply."""

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.messages import JournalRecord
from everstep.core.types import Cause
from tests.simulator.budgets import Faults, Trigger
from tests.simulator.schedules import HASTY, LAN
from tests.simulator.world import World


@pytest.mark.parametrize("ranks", [pytest.param(1, marks=pytest.mark.soak(release=True)), 2])
def test_mixed_faults_of_members_and_agents_end_well(ranks: int) -> None:
    for seed in range(16 // ranks**3):
        outcome = World(seed, groups=2 + seed % 4, steps=8, ranks=ranks, agents=True).run()
        assert outcome.is_ok, str(outcome)


def test_a_held_gil_opens_no_round_while_an_agent_confirms_that_the_process_is_alive() -> None:
    for seed in range(10):
        # ten times as long as may be silent
        hold = Trigger(point="VoteEnded", fault="hold", nth=9, seconds=0.9)
        world = World(
            seed, groups=3, steps=6, faults=Faults(), triggers=(hold,), climate=HASTY, agents=True
        )
        outcome = world.run()
        assert outcome.result == "ok", str(outcome)
        assert outcome.faults, "nobody was held"
        assert not world.lighthouse.rounds_opened()


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_stopped_process_is_found_no_later_than_by_silence_alone(ranks: int) -> None:
    for seed in range(10):
        stop = Trigger(point="VoteEnded", fault="stop", nth=9, seconds=20.0)
        world = World(
            seed,
            groups=3,
            steps=6,
            faults=Faults(),
            triggers=(stop,),
            climate=LAN,
            agents=True,
            ranks=ranks,
        )
        assert world.run().result == "ok"
        causes = [
            log.fields["cause"] for log in world.lighthouse.logs if log.event == "member failed"
        ]
        assert causes[0] == Cause.SILENT.value
        if world.proactive_recovery:  # else the others may wait for it until their collective fails
            assert any(done.startswith("kill by order") for done in world.faults.done)


@pytest.mark.parametrize("fault", ["kill", "kill_unnoticed"])
def test_a_reported_death_costs_one_round_whichever_is_known_first_the_report_or_the_link(
    fault: str,
) -> None:
    found = set()
    for seed in range(20):
        kill = Trigger(point="VoteEnded", fault=fault, nth=9, seconds=1.0)
        conditions = {"faults": Faults(), "triggers": (kill,), "climate": LAN}
        world = World(seed, groups=3, steps=6, agents=True, **conditions)  # type: ignore[arg-type]
        assert world.run().result == "ok"
        assert len(world.lighthouse.rounds_opened()) == 1
        found |= {log.fields["cause"] for log in world.lighthouse.rounds_opened()}
    assert Cause.PROCESS_EXITED.value in found
    assert found <= {
        Cause.PROCESS_EXITED.value,
        Cause.LINK_CLOSED.value,
        Cause.COLLECTIVE_FAILED.value,
    }


class ForgetsTheWorkers(LighthouseMachine):
    """The next lighthouse learns which processes a member has only from its Hello."""

    def __init__(
        self,
        config: JobConfig,
        record: JournalRecord | None = None,
        *,
        is_journal_damaged: bool = False,
    ) -> None:
        record = msgspec.structs.replace(record, workers=()) if record is not None else None
        super().__init__(config, record, is_journal_damaged=is_journal_damaged)


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_process_that_has_stopped_before_a_new_lighthouse_hears_of_it_is_ended_too(
    ranks: int,
) -> None:
    stop = Trigger(point="VoteEnded", fault="stop", by="g1", nth=3, seconds=40.0)
    dies = Trigger(point="VoteEnded", fault="lighthouse", by="g1", nth=3)

    def is_ended(seed: int, lighthouse: type[LighthouseMachine]) -> bool:
        conditions = {
            "faults": Faults(),
            "triggers": (stop, dies),
            "climate": LAN,
            "lighthouse_type": lighthouse,
        }
        world = World(seed, groups=3, steps=6, agents=True, ranks=ranks, **conditions)  # type: ignore[arg-type]
        assert world.run().result == "ok"
        return any(done.startswith("kill by order g1") for done in world.faults.done)

    for seed in range(8):
        assert is_ended(seed, LighthouseMachine)
        assert not is_ended(seed, ForgetsTheWorkers)

"""Random faults that include the lighthouse's machine. docs/internals/testing.md has the long run."""

from pathlib import Path

import pytest

from tests.replica_groups.faults.blackouts import GROUPS, Blackouts
from tests.support.kit.outage import OutageJob
from tests.support.processes import Spawner

SECONDS = 300.0


@pytest.mark.soak
def test_no_trained_weight_is_lost_in_blackouts_after_a_rejoin(
    spawn: Spawner, tmp_path: Path
) -> None:
    said: list[str] = []
    with OutageJob(spawn, GROUPS, tmp_path / "state") as job:
        blackouts = Blackouts(job, seed=2, say=said.append)
        blackouts.run(SECONDS)
    assert blackouts.counts["rejoins"] >= 1, said
    assert blackouts.counts["blackouts"] >= 3, said

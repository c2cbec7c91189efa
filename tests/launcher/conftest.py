"""Two ways to start a worker: as a new interpreter, and as one that has waited for work."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from everstep.launcher.config.settings import RunAs
from everstep.launcher.workers.death_watch import WatchedProcess
from everstep.launcher.workers.interpreter import Launch
from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from tests.launcher.workers.workers import Scripts, Worker, without_python


class StandbyStarter(Starter):
    """Whatever it starts was a standby before."""

    def start(self, launch: Launch) -> WatchedProcess:
        if launch.run_as is RunAs.COMMAND:
            return super().start(launch)
        self.standbys.load(launch.environment)
        (pid,) = self.standbys.pids
        process = super().start(launch)
        assert process.pid == pid
        return process


@pytest.fixture(scope="package", params=["new", "standby"])
def starter(request: pytest.FixtureRequest) -> Iterator[Starter]:
    """Each way to start a worker. Standbys import nothing: that takes as long as the test has to wait."""
    kind = Starter if request.param == "new" else StandbyStarter
    found = kind(standbys=Standbys(count=request.param == "standby", preload=(), after_s=3600.0))
    with Worker(found, without_python(["true"])):  # its thread lives from here on
        pass
    yield found
    found.close()


@pytest.fixture
def scripts(tmp_path: Path) -> Scripts:
    return Scripts(tmp_path)

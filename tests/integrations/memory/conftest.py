"""Each test file has one fork server, for the script that its SCRIPT names."""

import pytest

from tests.integrations.memory.jobs import Jobs, serve
from tests.support.processes import Spawner


@pytest.fixture(scope="module")
def address(request, tmp_path_factory):
    with Spawner(tmp_path_factory.mktemp("server")) as spawn:
        yield serve(spawn, request.module.SCRIPT)


@pytest.fixture
def jobs(address, spawn, tmp_path):
    return Jobs(spawn, tmp_path, address)

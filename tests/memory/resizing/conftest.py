import functools

import pytest

from tests.memory.resizing.jobs import Jobs


@pytest.fixture
def training(spawn, tmp_path):
    return functools.partial(Jobs, spawn, tmp_path)

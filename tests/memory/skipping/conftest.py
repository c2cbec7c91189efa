import functools

import pytest

from tests.memory.skipping.jobs import Training


@pytest.fixture
def training(spawn, tmp_path):
    return functools.partial(Training, spawn, tmp_path)

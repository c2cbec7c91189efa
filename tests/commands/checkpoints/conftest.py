import json

import pytest

from tests.memory.conftest import job, limited_memory  # noqa: F401
from tests.support.kit.agents import stderr_of

DEADLINE_S = 240.0


class Everstep:
    """Runs the `everstep` command."""

    def __init__(self, spawn):
        self._spawn = spawn

    def __call__(self, *words, code=0, prefix=()):
        """Return what the command has printed on stdout and stderr."""
        process = self._run(words, code, prefix)
        return process.stdout_path.read_text() + stderr_of(process)

    def listed(self, directory, *options, code=0):
        process = self._run(["checkpoints", directory, "--json", *options], code, ())
        return json.loads(process.stdout_path.read_text())["checkpoints"]

    def _run(self, words, code, prefix):
        process = self._spawn([*prefix, "-m", "everstep.cli", *map(str, words)])
        assert process.wait(DEADLINE_S) == code, process.output()
        assert "Traceback" not in stderr_of(process), process.output()
        return process


@pytest.fixture
def everstep(spawn):
    return Everstep(spawn)

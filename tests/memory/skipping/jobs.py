"""Runs a script with bad samples (samples.py), and compares it with a run that never had them."""

import json
from pathlib import Path

from tests.support.kit.agents import QUIET, ROOT, start_agent, stderr_of

DEADLINE_S = 240.0
SCRIPT = Path(__file__).with_name("train.py")


class Training:
    """One training in a folder, through any number of jobs."""

    def __init__(self, spawn, folder, script=SCRIPT, **options):
        self._spawn = spawn
        self._script = script
        self.folder = folder
        self.options = options

    def start(self, *flags, ranks=2, restarts=1, release=None, **changes):
        """`release` is the PYTHONPATH of an earlier release."""
        self.options |= changes
        argument = json.dumps(self.options | {"folder": str(self.folder)})
        sizes = ("--nproc-per-node", str(ranks), "--max-restarts", str(restarts))
        if release is not None:
            variables = QUIET | {"PYTHONPATH": f"{release}:{ROOT}", "TMPDIR": str(self.folder)}
            words = ["-m", "everstep.cli", "run", "--standalone", "--no-standby", *sizes]
            self.agent = self._spawn([*words, str(self._script), argument], env=variables)
            return self
        self.agent = start_agent(
            self._spawn, self.folder, *sizes, *flags, str(self._script), argument
        )
        return self

    def wait(self, code=0):
        assert self.agent.wait(DEADLINE_S) == code, self.agent.output()
        return self

    def run(self, code=0, **how):
        return self.start(**how).wait(code)

    @property
    def log(self):
        return stderr_of(self.agent)

    @property
    def starts(self):
        return self.agent.stdout_path.read_text().count("started")

    def result(self, rank=0):
        return json.loads((self.folder / f"result-{rank}.json").read_text())

    def without(self, removed):
        """Return an undisturbed training, whose sampler leaves these batches out."""
        folder = self.folder / f"without-{len(list(self.folder.glob('without-*')))}"
        folder.mkdir()
        options = self.options | {"removed": list(removed), "bad": {}, "events": {}}
        return Training(self._spawn, folder, self._script, **options).run()

    def assert_equals_run_without(self, removed):
        expected = self.without(removed)
        for rank in range(2):
            actual = self.result(rank) | {"skipped": []}
            assert actual["trained"] == expected.result(rank)["trained"], self.log
            assert actual == expected.result(rank)

"""Checks all runs of a campaign as far as they have come, and writes the results to its folder."""

from pathlib import Path

import msgspec

from everstep.commands.fault_injection.checker.run_result import Retraining, RunResult, check_run
from everstep.commands.fault_injection.picture import picture
from everstep.commands.fault_injection.plan import Plan
from everstep.commands.fault_injection.table import tables


class Results:
    """The checker's results for each contender's run. `write` brings them up to date."""

    def __init__(self, plan: Plan) -> None:
        # The keys are the names of the launchers under test, in the order of the runs. A
        # `Retraining` holds the results of replaying a run and of training without failures, for
        # comparison. It is empty until those are done.
        self.retrainings: dict[str, Retraining] = {}
        self.runs: dict[str, RunResult] = {}
        self._plan = plan

    def add_run(self, name: str) -> Path:
        """Add a launcher's run to those that `write` checks, and return its folder."""
        self.retrainings.setdefault(name, Retraining())
        return self.folder_of(name)

    def folder_of(self, name: str) -> Path:
        """Return the folder of a launcher's run."""
        # The folder is named after the first word, such as "torchft" for "torchft 0.2.0".
        return self._plan.results.resolve() / name.split()[0].lower()

    def write(self) -> str:
        """Check each run, write results.json, .md and .svg, and return the text of results.md.

        If no run has made a step yet, write nothing and return "".
        """
        for name, retraining in self.retrainings.items():
            self.runs[name] = check_run(self.folder_of(name), retraining)
        # A run that has not made a step yet has an empty curve, and is omitted.
        names = [name for name, run in self.runs.items() if run.curve]
        # The tables and the picture show Everstep first, whichever launcher ran first.
        names.sort(key=lambda name: (name != self._plan.everstep.name, name))
        runs = {name: self.runs[name] for name in names}
        if not runs:
            return ""
        text = tables(runs)
        everything = {"plan": self._plan, "runs": runs}
        self._write_atomically("results.json", msgspec.json.encode(everything, enc_hook=str))
        self._write_atomically("results.md", text.encode())
        self._write_atomically("results.svg", picture(runs).encode())
        return text

    def _write_atomically(self, name: str, content: bytes) -> None:
        draft = self._plan.results / f".{name}"
        draft.write_bytes(content)
        draft.replace(self._plan.results / name)

"""Runs one script with one fault, and checks its files and its exit code."""

import ast
import dataclasses
import functools
import json
import shutil
from collections import Counter
from pathlib import Path

from tests.replica_groups.faults_by_line import nodes, parts, saved_files
from tests.replica_groups.faults_by_line.striker import LOOP_HEAD

HERE = Path(__file__).parent
SCRIPTS = ("by_epochs", "by_batches", "by_steps", "registered")
# Failures do not change the batches of these.
WITH_FIXED_BATCHES = ("by_batches", "by_steps")
KINDS = ("kill", "sigterm", "passing", "lasting")
# An undisturbed first run makes this many steps, and a resumed one as many again.
STEPS = 3 * parts.STEPS_PER_EPOCH
DEADLINE_S = 150.0


@dataclasses.dataclass(frozen=True)
class Trial:
    """Two replica groups. With `ranks=2` they are two nodes of two ranks."""

    script: str
    is_resumed: bool = False
    ranks: int = 1
    kind: str = ""
    rank: int = 0
    line: int = 0
    # The fault strikes when the rank comes to the line for this time.
    visit: int = 1
    # Without this, the other group may well finish the job before the one that was struck is back.
    has_long_steps: bool = False
    # A restart takes longer than the join timeout, as a real one does.
    is_slow_to_start: bool = False

    def __str__(self):
        run = "resumed" if self.is_resumed else "first"
        steps = "-long" * self.has_long_steps
        rank = f"rank{self.rank}of{2 * self.ranks}"
        return f"{self.script}:{self.line}.{self.visit}-{run}-{self.kind}-{rank}{steps}"

    @property
    def path(self):
        return HERE / f"{self.script}.py"

    @property
    def steps(self):
        return STEPS * (1 + self.is_resumed)

    @property
    def is_within_loop(self):
        if self._function == "train_epoch":
            return True
        first, last = self._loop.lineno, self._loop.end_lineno
        return first <= self.line <= last and (self.line, self.visit) != (first, 1)

    @property
    def location(self):
        """The part of the script. Faults at two lines of one part mostly take the same course."""
        if self.is_within_callback:
            return "state function"
        if self.line == self._loop.lineno:
            return "head of the loop"
        if self.is_within_loop:
            return "loop"
        return "before the loop" if self.line < self._loop.lineno else "after the loop"

    @property
    def _loop(self):
        return _loop_in(self.path)

    @property
    def _does_job_need_this_line(self):
        """The job needs its main rank after the loop. It begins and trains without any one group."""
        return self.rank < self.ranks and self.line > self._loop.end_lineno

    @property
    def _fails_only_its_own_node(self):
        """Whether a rank of the other group fails after its loop, which restarts nothing."""
        # Everstep handles SIGTERM until the Manager ends. After that, the signal kills the rank.
        is_failure = self.kind != "sigterm" or self.line > _end_of_manager_in(self.path)
        return is_failure and self.rank >= self.ranks and self.line > self._loop.end_lineno

    @property
    def is_within_callback(self):
        """Only Everstep calls this line, so the script does not need it under torchrun."""
        return self._function == "progress_to_copy"

    @property
    def _function(self):
        functions = (it for it in _nodes_in(self.path) if type(it) is ast.FunctionDef)
        return next((it.name for it in functions if it.lineno < self.line <= it.end_lineno), None)

    def run(self, folder, first_run, sabotage=None, within_s=DEADLINE_S):
        """Return the nodes' exit codes, with None for a node that has not ended."""
        folder.mkdir(exist_ok=True)
        saved_files.write_pretrained(folder / "pretrained.pt")
        if self.is_resumed:
            shutil.copytree(first_run / "run", folder / "run")
        fault = [self.kind, self.rank, self.line, self.visit] if self.kind else []
        arguments = ["--nproc-per-node=2", HERE / "striker.py", self.path, self.steps, *fault]
        switches = {
            "LONG_STEPS": self.has_long_steps,
            "SLOW_START": self.is_slow_to_start,
            "TWO_NODES": self.ranks > 1,
        }
        environment = {name: "1" for name, is_on in switches.items() if is_on}
        with nodes.started(
            folder, self.ranks, arguments, environment=environment, sabotage=sabotage
        ) as job:
            return nodes.exit_codes(job, within_s)

    def findings(self, folder, first_run, codes):
        """Return what a user would hold against this run."""
        found = []
        if None in codes:
            found.append("the job does not end")
        if self.kind and not (folder / "struck").exists():
            found.append("the fault has not struck")
        has_succeeded = not any(codes)
        if self._fails_only_its_own_node:
            if Counter(codes) != Counter({0: self.ranks - 1, 1: 1}):
                found.append(f"another rank has failed after its loop: exit codes {codes}")
            found += self._flaws_of_results(folder, first_run)
        elif has_succeeded and None not in codes:
            found += [f"exit code 0, but {it}" for it in self._flaws_of_results(folder, first_run)]
        elif self.kind != "lasting":
            found.append(f"a passing fault needs a person: exit codes {codes}")
        if self.kind == "lasting" and 0 in codes:
            if self.is_within_callback:
                if "a typo" not in (folder / "log").read_text():
                    found.append("the state cannot be copied, and the log does not say so")
            elif self._does_job_need_this_line:
                found.append(f"a line always raises, and the exit codes are {codes}")
        return found + saved_files.flaws_of_checkpoints(folder)

    def _flaws_of_results(self, folder, first_run):
        undisturbed = first_run / "resumed" if self.is_resumed else first_run
        reference = undisturbed / "export.pt" if self.script in WITH_FIXED_BATCHES else None
        folds = self.path.read_text().count("net.fold()")
        return saved_files.flaws_of_results(folder, self.steps, folds, reference)


@functools.cache
def _nodes_in(script):
    """Return the nodes of the script's syntax tree, the outer ones first."""
    return list(ast.walk(ast.parse(script.read_text())))


@functools.cache
def _loop_in(script):
    loops = (it for it in _nodes_in(script) if type(it) is ast.For)
    return next(it for it in loops if LOOP_HEAD.search(f" in {ast.unparse(it.iter)}"))


def _end_of_manager_in(script):
    """Return the last line that the script runs with an open Manager."""
    blocks = (it.end_lineno for it in _nodes_in(script) if type(it) is ast.With)
    return next(blocks, len(script.read_text().splitlines()))


def faults_of(undisturbed, folder):
    """Return a trial for each fault at each line that the undisturbed run in `folder` has passed."""
    trials = []
    # The other rank is the last one, which is in the other group.
    for rank in (0, 2 * undisturbed.ranks - 1):
        for line, count in json.loads((folder / f"visits-{rank}.json").read_text()).items():
            visits = {count // 2 + 1}
            # At its first visit, the head of the loop joins the job.
            if int(line) == _loop_in(undisturbed.path).lineno:
                visits.add(1)
            # Everstep calls this function, each time for another purpose.
            if dataclasses.replace(undisturbed, line=int(line)).is_within_callback:
                visits = set(range(1, count + 1))
            trials += [
                dataclasses.replace(undisturbed, kind=kind, rank=rank, line=int(line), visit=visit)
                for visit in sorted(visits)
                for kind in KINDS
            ]
    in_loop = [it for it in trials if it.is_within_loop]
    # An early fault leaves steps in which the group can catch up.
    return trials + [
        dataclasses.replace(it, has_long_steps=True, visit=min(it.visit, 3)) for it in in_loop
    ]

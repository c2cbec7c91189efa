"""Runs one script with one fault, and checks its files and its exit code."""

import ast
import contextlib
import dataclasses
import functools
import json
import shutil
from collections import Counter
from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from everstep.state.manifest import Limits, build, decode
from tests.replica_groups.faults_by_line import forked_run, parts
from tests.support.kit.forks import Forked
from tests.support.ports import reserved_port

HERE = Path(__file__).parent
GROUPING = {
    "by_epochs": "--job-ranks",
    "by_batches": "--job-ranks",
    "by_steps": "--job-ranks",
    "native": "--replica-groups=auto",
}
KINDS = ("kill", "sigterm", "passing", "lasting")
# A first run makes this many steps, and a resumed one as many again.
STEPS = 3 * parts.STEPS_PER_EPOCH
ORIGIN = 7.0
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
        """A converted job needs rank 0 before and after its loop. A native one begins without it."""
        if self.script == "native" and self.line <= self._loop.lineno:
            return False
        return self.rank < self.ranks and not self.is_within_loop

    @property
    def _fails_only_its_own_node(self):
        """Whether a rank of the other group fails after its loop, which restarts nothing."""
        # Everstep handles SIGTERM until the Manager ends. After that, the signal kills the rank.
        is_failure = self.kind != "sigterm" or self.line > _end_of_manager_in(self.path)
        return is_failure and self.rank >= self.ranks and self.line > self._loop.end_lineno

    @property
    def is_within_callback(self):
        """Only Everstep calls this line, so the script does not need it under torchrun."""
        return self.path.read_text().splitlines()[self.line - 2].startswith("def ")

    def run(self, folder, first_run=None, sabotage=None, within_s=DEADLINE_S):
        """Return the nodes' exit codes, with None for a node that has not ended."""
        folder.mkdir(exist_ok=True)
        net = parts.Net()
        net.origin += ORIGIN
        torch.save(net.state_dict(), folder / "pretrained.pt")
        if self.is_resumed:
            shutil.copytree(first_run / "run", folder / "run")
        fault = [self.kind, self.rank, self.line, self.visit] if self.kind else []
        command = list(map(str, [HERE / "striker.py", self.path, self.steps, *fault]))
        environment = {"TMPDIR": str(folder), "OMP_NUM_THREADS": "1"}
        if self.has_long_steps:
            environment["LONG_STEPS"] = "1"
        if self.is_slow_to_start:
            environment["SLOW_START"] = "1"
        options = [GROUPING[self.script], "--nproc-per-node=2"]
        with contextlib.ExitStack() as stack:
            if self.ranks > 1:
                endpoint = f"--rdzv-endpoint=127.0.0.1:{stack.enter_context(reserved_port())}"
                options += ["--nnodes=2", "--rdzv-backend=c10d", endpoint]
                environment["TWO_NODES"] = "1"
            arguments = (folder, folder / "log", environment, [*options, *command], sabotage)
            nodes = [
                stack.enter_context(Forked(forked_run.run, *arguments)) for _ in range(self.ranks)
            ]
            return [node.pipe.recv() if node.pipe.poll(within_s) else None for node in nodes]

    def findings(self, folder, codes):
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
            found += self._flaws_of_export(folder)
        elif has_succeeded and None not in codes:
            found += [f"exit code 0, but {it}" for it in self._flaws_of_export(folder)]
        elif self.kind != "lasting" and not self._has_ended_without_rank_0(folder):
            found.append(f"a passing fault needs a person: exit codes {codes}")
        if self.kind == "lasting" and 0 in codes:
            if self.is_within_callback:
                if "a typo" not in (folder / "log").read_text():
                    found.append("the state cannot be copied, and the log does not say so")
            elif self._does_job_need_this_line:
                found.append(f"a line always raises, and the exit codes are {codes}")
        return found + _flaws_of_checkpoints(folder) + _flaws_of_final_states(folder)

    def _has_ended_without_rank_0(self, folder):
        """Whether the others have finished the loop while rank 0 was down, and kept the weights."""
        is_in_rank_0s_group = self.rank < self.ranks
        is_told = "the end of its last iteration" in (folder / "log").read_text()
        kept = map(_read_checkpointers, folder.glob("everstep-final-*/step-*"))
        ages = [saved["model"]["age"].item() for saved in kept]
        return is_in_rank_0s_group and is_told and ages == [self.steps]

    def _flaws_of_export(self, folder):
        if not (folder / "export.pt").exists() or not (folder / "export.json").exists():
            return ["the export is missing"]
        json.loads((folder / "export.json").read_text())
        saved = torch.load(folder / "export.pt")
        counts = _counts_in(saved) | {"folds": saved["model"]["folds"].item()}
        expected = dict.fromkeys(counts, self.steps) | {"origin": ORIGIN, "folds": 1}
        return [] if counts == expected else [f"the export has {counts}"]


@functools.cache
def _loop_in(script):
    loops = [it for it in ast.walk(ast.parse(script.read_text())) if type(it) is ast.For]
    return next(it for it in loops if "manager." in ast.unparse(it.iter))


@functools.cache
def _end_of_manager_in(script):
    """Return the last line that the script runs with an open Manager."""
    source = script.read_text()
    for node in ast.walk(ast.parse(source)):
        if ast.unparse(node).startswith(("with es.Manager(", "dist.destroy_process_group(")):
            return node.end_lineno
    return len(source.splitlines())


def _counts_in(saved):
    """Return how many updates each object of a saved state has had."""
    scheduler = saved.get("scheduler") or saved["optimizer"]["schedulers"]["LambdaLR 0"]
    progress = saved["progress"]
    return {
        "epochs": progress["epochs"] * parts.STEPS_PER_EPOCH
        if "epochs" in progress
        else progress["steps"],
        "weights": saved["model"]["age"].item(),
        "average": saved["average"]["updates"].item(),
        "counter": saved["progress"]["steps"],
        "scheduler": scheduler["last_epoch"],
        "origin": saved["model"]["origin"].item(),
    }


def _flaws_of_checkpoints(folder):
    flaws = []
    for path in folder.glob("run/step-*"):
        number = path.name.removeprefix("step-").removesuffix(".pt")
        # A Checkpointer's folder counts once it has this file.
        if not number.isdecimal() or (path.is_dir() and not (path / ".metadata").exists()):
            continue
        counts = _counts_in(_read_checkpointers(path) if path.is_dir() else torch.load(path))
        if counts != dict.fromkeys(counts, int(number)) | {"origin": ORIGIN}:
            flaws.append(f"{path.name} has {counts}")
    return flaws


def _flaws_of_final_states(folder):
    flaws = []
    for metadata in folder.glob("everstep-final-*/step-*/.metadata"):
        path = metadata.parent
        model = _read_checkpointers(path)["model"]
        counts = {"weights": model["age"].item(), "origin": model["origin"].item()}
        # The job counts one step for each epoch before the one at which a script has resumed.
        if counts["weights"] < int(path.name.removeprefix("step-")) or counts["origin"] != ORIGIN:
            flaws.append(f"the final state {path.name} has {counts}")
    return flaws


def _read_checkpointers(path):
    file = path.parent.parent / "converted.pt"
    dcp_to_torch_save(path, file)
    saved = torch.load(file, weights_only=False)
    plain = build(decode(saved.pop("everstep.tree"), Limits()))
    return plain | {name: saved[name] for name in ("model", "average")}


def faults_of(undisturbed, folder):
    """Return a trial for each fault at each line that the undisturbed run in `folder` has passed."""
    trials = []
    lines = undisturbed.path.read_text().splitlines()
    # The other rank is the last one, which is in the other group.
    for rank in (0, 2 * undisturbed.ranks - 1):
        for line, count in json.loads((folder / f"visits-{rank}.json").read_text()).items():
            visits = {(count + 1) // 2}
            # At its first visit, the head of the loop joins the job.
            if " in manager." in lines[int(line) - 1]:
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
    return trials + [dataclasses.replace(it, has_long_steps=True) for it in in_loop]

"""Runs `everstep demo --mode memory`: two jobs of memory_script.py, and an undisturbed training.

The first job loses a rank, resumes from memory, and is then stopped as by a scheduler. The second
continues from the directory with another number of ranks.
"""

import argparse
import contextlib
import dataclasses
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import NamedTuple, TextIO

import msgspec
import torch

import everstep as es
from everstep.commands.demo import PRINT_EVERY_STEPS, memory_script, print_line
from everstep.commands.demo.memory_script import StepReport
from everstep.exit_codes import ExitCode

FIRST_RANKS = 2
LATER_RANKS = 3
# The kill comes this late so that the agent's standbys have had time to import torch.
KILL_AFTER_STEPS = range(112, 119)
STOP_AFTER_STEP = 130
# Rounding in float64 stays far below this. A step changes a weight by up to 0.002.
TOLERANCE = 1e-8
NEXT_STEPS_HINT = "\nNext, protect a script of your own: `everstep help tutorial`."


@dataclasses.dataclass
class Result:
    """What `--json` prints."""

    steps: int = memory_script.STEPS
    ranks: tuple[int, int] = (FIRST_RANKS, LATER_RANKS)
    killed_after_step: int = 0
    # The time from the kill to the end of the next step, and the steps that ran again.
    pause_s: float = 0.0
    steps_repeated: int = 0
    stopped_after_step: int = 0
    continued_with_step: int = 0
    largest_difference: float = 0.0
    weights_match: bool = False


class Job(NamedTuple):
    agent: subprocess.Popen[bytes]
    steps: Iterator[StepReport]


class Scenario:
    """Disturbs the training, and prints what happens. Call the methods in their order."""

    def __init__(self, directory: str, seed: int | None, stream: TextIO) -> None:
        self.result = Result()
        self._directory = directory
        self._kill_step = random.Random(seed).choice(KILL_AFTER_STEPS)
        self._stream = stream

    def kill_and_stop(self) -> None:
        result = self.result
        with self._job(FIRST_RANKS, ExitCode.DRAINED) as job:
            victim = _first(it for it in job.steps if it.step == self._kill_step)
            result.killed_after_step = reached = victim.step
            self._say(f"SIGKILL to rank 0 after step {victim.step}")
            os.kill(victim.pid, signal.SIGKILL)
            killed_at = time.monotonic()
            # The victim may have reported further steps before the signal came.
            while (report := _first(job.steps)).pid == victim.pid:
                reached = report.step
            result.pause_s = round(time.monotonic() - killed_at, 3)
            result.steps_repeated = reached + 1 - report.step
            self._say(f"step {report.step} is done {result.pause_s:.1f} s after the kill")

            report = _first(it for it in job.steps if it.step >= STOP_AFTER_STEP)
            self._say(f"SIGTERM to the job after step {report.step}, as at a time limit")
            job.agent.terminate()
            result.stopped_after_step = max(it.step for it in (report, *job.steps))

    def continue_on_other_ranks(self) -> None:
        with self._job(LATER_RANKS, ExitCode.OK) as job:
            step = self.result.continued_with_step = _first(job.steps).step
            self._say(f"the next job continues with step {step}, on {LATER_RANKS} ranks")
            for _ in job.steps:
                pass

    def compare(self) -> None:
        """Train again in this process, without Everstep, and compare the weights."""
        model = memory_script.make_model()
        optimizer = memory_script.make_optimizer(model)
        for batch in memory_script.make_loader(rank=0, ranks=1):
            memory_script.train_step(model, optimizer, batch)
        stored = es.MemoryCheckpointer.read(self._directory, names=["model"])["model"]
        differences = [(stored[key] - it).abs().max() for key, it in model.state_dict().items()]
        result = self.result
        result.largest_difference = float(torch.stack(differences).max())
        result.weights_match = result.largest_difference < TOLERANCE
        if result.weights_match:
            conclusion = "match an undisturbed run's"
        else:
            conclusion = "DIFFER from an undisturbed run's: this is a bug, please report it"
        self._say(
            f"After step {result.steps} the weights {conclusion} "
            f"(largest difference: {result.largest_difference:.0e})."
        )

    @contextlib.contextmanager
    def _job(self, ranks: int, expected: ExitCode) -> Iterator[Job]:
        """Run a job within this context. The demo exits unless the job ends as `expected`."""
        command = [sys.executable, "-m", "everstep.cli", "run", "--standalone", "--max-restarts=1"]
        command += [f"--nproc-per-node={ranks}", "-m", memory_script.__name__, self._directory]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:
            try:
                yield Job(agent, self._steps_of(agent, ranks))
            except BaseException:
                agent.terminate()
                # The workers print until they have stopped.
                agent.communicate()
                raise
        if agent.returncode != expected:
            sys.exit(f"error: the demo's job has exited with code {agent.returncode}")

    def _steps_of(self, agent: subprocess.Popen[bytes], ranks: int) -> Iterator[StepReport]:
        assert agent.stdout is not None
        for line in agent.stdout:
            try:
                report = msgspec.json.decode(line, type=StepReport)
            except msgspec.DecodeError:
                # Gloo prints lines of its own.
                continue
            if report.step % PRINT_EVERY_STEPS == 0:
                self._say(f"step {report.step}: loss {report.loss:.2f}, {ranks} ranks")
            yield report

    def _say(self, text: str) -> None:
        print_line(text, self._stream)


def _first(steps: Iterator[StepReport]) -> StepReport:
    return next(steps, None) or sys.exit("error: the demo's job has ended early; its log says why")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    # These exits stop the running job, and delete the directory.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit(ExitCode.DRAINED))
    stream = sys.stderr if arguments.json else sys.stdout
    with tempfile.TemporaryDirectory(prefix="everstep-demo-") as directory:
        scenario = Scenario(directory, arguments.seed, stream)
        scenario.kill_and_stop()
        scenario.continue_on_other_ranks()
        scenario.compare()
    if arguments.json:
        print_line(json.dumps(dataclasses.asdict(scenario.result)))
    if not scenario.result.weights_match:
        sys.exit(ExitCode.DO_NOT_RESTART)
    print_line(NEXT_STEPS_HINT, stream)


if __name__ == "__main__":
    main()

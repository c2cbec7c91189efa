"""Runs a training script and writes down what it commits: `-m tests.launcher.recorded FOLDER SCRIPT ARGUMENTS...`

FOLDER/GROUP-PID has a line for each committed step: its number, and the samples that it took from all groups, each with
its position in the stream that the sampler draws from. Only the sampler is another one than the script would have.

Where FOLDER/dies-at names a position, group 1 kills itself when that is taken, in its first life. The next one begins
when group 0 has finished.
"""

import json
import os
import runpy
import signal
import sys
from pathlib import Path

import everstep as es
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.sampler import DistributedSampler
from tests.support.waiting import wait_until


class RecordingSampler(DistributedSampler):
    folder: Path
    dies_at: float

    def step_decided(self, decision: StepResult) -> None:
        if not decision.committed:
            return super().step_decided(decision)
        progress = self._progress
        numbers = progress.blocks_of(decision.contributions, self._blocks.share)
        positions = [
            p for number in numbers for p in progress.stream.block(number, progress.batch_size)
        ]
        with (self.folder / f"{os.environ['REPLICA_GROUP_ID']}-{os.getpid()}").open("a") as file:
            file.write(
                json.dumps([decision.step, [(p, self._order.index(p)) for p in positions]]) + "\n"
            )
        if max(positions) >= self.dies_at:
            os.kill(os.getpid(), signal.SIGKILL)
        return super().step_decided(decision)


if __name__ == "__main__":
    RecordingSampler.folder = Path(sys.argv[1])
    dies_at, finished = (RecordingSampler.folder / name for name in ("dies-at", "finished"))
    is_first_life, is_to_die = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0", False
    if dies_at.exists() and os.environ["REPLICA_GROUP_ID"] == "1":
        is_to_die = is_first_life
        wait_until(lambda: is_first_life or finished.exists(), 60.0)
    RecordingSampler.dies_at = float(dies_at.read_text()) if is_to_die else float("inf")
    es.DistributedSampler = RecordingSampler  # type: ignore[misc]
    sys.argv = sys.argv[2:]
    runpy.run_path(sys.argv[0], run_name="__main__")
    finished.touch()

"""Injects the faults "bad-sample" and "bad-gpu" of `everstep campaign`, inside each worker.

It chooses the backward passes that give NaN, and records which batches the job skips and which
groups it excludes. The script does not say which samples it holds, so this asks Everstep's samplers
and loaders. A sample's *name* is the name of its sampler or loader, its *source*, and its number
there.
"""

import contextlib
import functools
import time
import weakref
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from everstep.commands.fault_injection.checker.records import (
    GroupExcluded,
    Skip,
    Spoilt,
    WorkerRecord,
)
from everstep.errors import SuspectMachine

# While a sample is bad, this file among the orders has its name. All workers read it.
BAD_SAMPLE_FILE = "bad-sample"


class Suspects:
    """Chooses one worker's backward passes that give NaN, and records how the job reacts.

    `orders` is the folder of the campaign's orders, and `write` stores a record.
    """

    def __init__(self, orders: Path, node: str, write: Callable[[WorkerRecord], None]) -> None:
        self._bad_sample_file = orders / BAD_SAMPLE_FILE
        self._node = node
        self._write = write
        # The tracker of each source, by the source's name (replica_groups/engine/suspects/sources.py).
        self._trackers: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        # The group's member id, which changes at each restart. `Diagnosis.hold` runs after every
        # join, and its hook sets this.
        self._member = ""
        # How often the attempt at hand has called `backward()` and `note_batch()`.
        self._passes = 0
        self._notes = 0
        # The remaining fields cover all attempts since the worker's last step. This one maps a
        # sample's name to the indices that the script gave to `note_batch()` for its batch.
        self._noted_indices: dict[str, list[int]] = {}
        # The dataset's indices of the samples that the job has skipped.
        self.skipped: list[int] = []
        # Whether some samples wait for a group to rejoin.
        self.has_set_aside = False
        # Whether a backward pass of this worker was made to give NaN.
        self.has_spoilt = False

    def watch_inquiries(self, diagnosis: Any, on_excluded: Callable[[], None]) -> None:
        """Hook into the module replica_groups/engine/suspects/diagnosis.py."""
        add_source = diagnosis.Diagnosis.add_source
        hold = diagnosis.Diagnosis.hold
        carry_out = diagnosis.Trackers.carry_out

        @functools.wraps(add_source)
        def watched_add_source(instance: Any, name: str, tracker: Any) -> None:
            self._trackers[name] = tracker
            add_source(instance, name, tracker)

        @functools.wraps(hold)
        def watched_hold(instance: Any, runtime: Any, stepper: Any) -> None:
            self._member = str(runtime.view().member)
            try:
                hold(instance, runtime, stepper)
            except SuspectMachine:
                self._write(GroupExcluded(time.monotonic(), self._node, self._member))
                on_excluded()
                raise

        @functools.wraps(carry_out)
        def watched_carry_out(
            trackers: Any, name: str, resolution: Any, step: int, *more: Any
        ) -> None:
            carry_out(trackers, name, resolution, step, *more)
            self.has_set_aside |= bool(resolution.set_aside)
            for skip in resolution.skips:
                self.skipped += self._indices_of(skip.samples, name)
                names = [_name_of(*sample) for sample in sorted(skip.samples)]
                self._write(Skip(time.monotonic(), step, names, skip.why))

        diagnosis.Diagnosis.add_source = watched_add_source
        diagnosis.Diagnosis.hold = watched_hold
        diagnosis.Trackers.carry_out = watched_carry_out

    def note_batch(self, indices: list[int]) -> None:
        self._noted_indices.update(dict.fromkeys(self._batch(self._notes), indices))
        self._notes += 1

    def spoils_pass(self, order: str) -> bool:
        """Return whether the backward pass that begins now gives NaN.

        `order` is the campaign's instruction to this worker. "nan" imitates a bad GPU, and spoils
        every pass. "spoil" makes the first sample of this batch the bad one. Otherwise a pass gives
        NaN only if its batch has the bad sample.
        """
        number = self._passes
        self._passes += 1
        if order == "nan":
            sample = ""
        elif order == "spoil":
            sample = next(iter(self._batch(number)), "")
            # No other group can draw the sample before this pass has ended.
            self._bad_sample_file.write_text(sample)
        else:
            sample = self._bad_sample()
            if not sample or sample not in self._batch(number):
                return False
        self._write(Spoilt(time.monotonic(), self._member, order == "nan", sample))
        self.has_spoilt = True
        return True

    def attempt_ended(self) -> None:
        self._passes = 0
        self._notes = 0

    def step_ended(self) -> None:
        self._noted_indices = {}
        self.skipped = []
        self.has_set_aside = False
        self.has_spoilt = False

    def _bad_sample(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return self._bad_sample_file.read_text()
        return ""

    def _batch(self, number: int) -> list[str]:
        """Return the samples in this batch of the attempt, or in its last if it has fewer.

        The newest batch would not do: a trainer may draw all of a step before its first pass.
        """
        names = []
        for source, tracker in self._trackers.items():
            if held := tracker.held(only_reduced=False):
                names += [_name_of(source, it) for it in held[min(number, len(held) - 1)]]
        return names

    def _indices_of(self, samples: Iterable[tuple[str, int]], source: str) -> list[int]:
        """Return the dataset's indices for those of the samples that are from this source."""
        numbers = [number for name, number in samples if name == source]
        tracker = self._trackers[source]
        if hasattr(tracker, "indices_of"):
            return list(tracker.indices_of(numbers))
        # A ShardedLoader numbers whole batches. Only a worker that has tried one knows its content.
        noted = self._noted_indices
        return [index for it in numbers for index in noted.get(_name_of(source, it), [])]


def _name_of(source: str, number: int) -> str:
    return f"{source} {number}"

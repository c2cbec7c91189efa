"""Stops and resumes a script within this process, with real checkpoint files and no agent."""

import concurrent.futures
import runpy
import sys
import textwrap

import msgspec
import torch

from everstep.memory.nodes.buffers import Buffer
from everstep.memory.state_files import StateView, read_state
from everstep.state.found.found_state import FoundState, Resume
from everstep.state.found.record import Record
from everstep.state.found.rules import Rules
from everstep.state.found.script import Script
from everstep.state.objects import Objects

# The search then takes this file for a part of Everstep, as it does the real loops.
__name__ = "everstep.rehearsal"

HEAD = """\
import argparse, collections, copy, time, numpy, torch
from torch import nn
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
data = torch.randn(8, 4, 4)
def train(i, factor=1.0, criterion=nn.MSELoss()):
    optimizer.zero_grad()
    loss = criterion(model(data[i % 8]), torch.ones(4, 1)) * factor
    loss.backward()
    optimizer.step()
    return loss
memory.objects = {"model": model, "optimizer": optimizer}
"""


class Stopped(BaseException):
    pass


class Refused(Exception):
    pass


class Job:
    """One run of a script, which gets this object as `memory`, and leaves its values in `result`."""

    def __init__(self, folder, source, *, stop_at=None, after=None, ignore=(), restore=(), **given):
        self.objects = {}
        self.step = 0
        self.result = None
        self._stop_at = stop_at
        self._last = after
        self._names = (ignore, restore)
        self._epoch = None
        self._has_own_resume = given.pop("has_own_resume", False)
        self.found = None
        file = folder / f"script{len(list(folder.glob('script*.py')))}.py"
        file.write_text(HEAD + textwrap.dedent(source))
        # A new thread has no frames of the test.
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            job = thread.submit(runpy.run_path, str(file), {"memory": self, **given}, "__main__")
        # The next job imports the script's other modules anew.
        for module in folder.glob("*.py"):
            sys.modules.pop(module.stem, None)
        if not isinstance(job.exception(), Stopped):
            variables = job.result()
            self.result = plain([variables["model"], variables.get("result")])

    @property
    def names(self):
        """The names of the saved values."""
        return {name.rpartition(":")[2] for name in self.saved.state}

    def epochs(self, count):
        self._begin()
        first = self._last._epoch if self._last else 0
        for self._epoch in range(first, count):
            if self._last:
                self._load(is_final=False)
                self.found.rewind_to_epoch_start()
            else:
                self.found.begin_epoch()
            yield self._epoch

    def steps(self, count):
        if self._epoch is None:
            self._begin()
        else:
            self._script.note_loop()
            self.found.begin_inner_loop()
        first = 0
        if self._last:
            self._load(is_final=True)
            first, self.step, self._last = self._last._index, self._last.step, None
            self._require(self.found.check_resume())
        for self._index in range(first, count):
            if self.step == self._stop_at:
                self._save()
                raise Stopped
            yield self._index
            self.step += 1
            self._require(self.found.check_late_objects())

    def _require(self, why_not):
        if why_not:
            raise Refused(why_not)

    def _begin(self):
        self._objects = Objects(self.objects)
        # Otherwise all test modules would count as the script's.
        self._script = Script("__main__", has_only_imported=True)
        self.found = FoundState(self._objects, self._script, Rules(self._script), *self._names)
        self.found.begin()
        if self._last:
            record = msgspec.msgpack.decode(self._last._record, type=Record)
            self.found.expect(Resume(record=record, has_own_resume=self._has_own_resume))

    def _save(self):
        self.saved = self.found.save(is_final=False)
        self._record = msgspec.msgpack.encode(self.saved.record)
        own, slice_ = Buffer(), Buffer()
        StateView(self._objects.state(()) | self.saved.state, b"", set()).copy(own, slice_, 0, 1)
        self.file = bytearray(own.data)
        own.close()
        slice_.close()

    def _load(self, *, is_final):
        current = self._objects.state(()) | self.found.current(is_final=is_final)
        state = read_state([memoryview(self._last.file)], current, self._objects.dicts())
        self.found.load(state)
        self._objects.load(state, is_final=is_final)


def plain(value):
    if isinstance(value, torch.nn.Module):
        value = value.state_dict()
    if isinstance(value, dict):
        return {key: plain(it) for key, it in value.items()}
    if isinstance(value, list | tuple):
        return list(map(plain, value))
    return value.tolist() if hasattr(value, "tolist") else value


def resumed(folder, source, *, edited=None, stops=(18, 21), **options):
    """Check that a chain of jobs ends like an undisturbed run, and return the first of them."""
    first = job = Job(folder, source, stop_at=stops[0], **options)
    for stop_at in (*stops[1:], None):
        job = Job(folder, edited or source, stop_at=stop_at, after=job, **options)
    assert job.result == Job(folder, edited or source, **options).result
    return first

"""Records where a rank's training thread spends each step, for bench/replica_groups/timeline.py."""

import itertools
import os
import resource
import time
from typing import Any, NamedTuple

import torch
from torch._C._profiler import RecordScope

import everstep as es
from everstep.replica_groups.gradients.reducer import Reducer

_on_gradient_ready = Reducer._on_gradient_ready

# The phases of a step, in order. Under torch's DDP, the three after "reductions" do not exist.
PHASES = (
    "zero_grad",
    "forward",
    "backward",
    "reductions",
    "confirmation",
    "set .grad",
    "vote",
    "update",
)


class Span(NamedTuple):
    """One phase of one step, or one allreduce. `began_at` is Unix time, as in torch's profiler."""

    name: str
    began_at: float
    seconds: float
    running_s: float = 0.0
    # For this long the thread was ready to run, but had no core.
    queued_s: float = 0.0
    page_faults: float = 0.0
    # The part of `running_s` that was spent in Everstep's gradient hooks, which fill the buckets.
    hooks_s: float = 0.0


class StepTrace:
    """Divides the time between `start` and `stop` into spans. Use it on the training thread."""

    def __init__(self) -> None:
        self._schedstat = -1
        self._marks: list[tuple[str, tuple[float, ...]]] = []
        self._profiler: Any = None
        self._hooks_s = 0.0

    def attach(self, net: torch.nn.Module, optimizer: Any, manager: es.Manager | None) -> None:
        """Mark the phases that begin inside of the calls that the training loop makes."""
        net.register_forward_pre_hook(lambda *_: self.begin("forward"))
        net.register_forward_hook(lambda *_: self.begin("backward"))
        # The first parameter is the last to get its gradient.
        next(net.parameters()).register_hook(lambda _: self.begin("reductions"))
        optimizer.register_step_pre_hook(lambda *_: self.begin("update"))
        if manager is None:
            return
        group = manager._engine.participant.session.runtime.process_group
        confirm_gradients = group.confirm_gradients

        def confirm_and_mark() -> None:
            self.begin("confirmation")
            confirm_gradients()
            self.begin("set .grad")

        group.confirm_gradients = confirm_and_mark

    def start(self) -> None:
        def timed_hook(reducer: Reducer, parameter: torch.Tensor) -> None:
            used_s = time.thread_time()
            _on_gradient_ready(reducer, parameter)
            self._hooks_s += time.thread_time() - used_s

        Reducer._on_gradient_ready = timed_hook
        self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        # Gloo's operations are in the user scope. torch's public profiler would also record every
        # operator, which slows the step down.
        self._profiler = torch.autograd.profiler.profile(use_kineto=True)
        settings = (self._profiler.config(), self._profiler.kineto_activities)
        torch.autograd._prepare_profiler(*settings)
        torch.autograd._enable_profiler(*settings, {RecordScope.USER_SCOPE})

    def begin(self, phase: str) -> None:
        """End the current phase and begin this one. This does nothing before `start`."""
        if self._profiler is None:
            return
        queued_s = int(os.pread(self._schedstat, 100, 0).split()[1]) / 1e9
        page_faults = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        counters = (time.time(), time.thread_time(), queued_s, page_faults, self._hooks_s)
        self._marks.append((phase, counters))

    def stop(self) -> list[Span]:
        self.begin("")
        spans = [
            Span(phase, first[0], *(end - start for start, end in zip(first, last, strict=True)))
            for (phase, first), (_, last) in itertools.pairwise(self._marks)
        ]
        spans += [
            Span("allreduce", event.start_ns() / 1e9, event.duration_ns() / 1e9)
            for event in torch.autograd._disable_profiler().events()
            if event.name() == "gloo:all_reduce"
        ]
        Reducer._on_gradient_ready = _on_gradient_ready
        os.close(self._schedstat)
        self._marks.clear()
        self._profiler = None
        return spans

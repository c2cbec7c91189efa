"""Ranks that wait for each other in every step, are sampled, and report to a real Measurement."""

import random

from msgspec.structs import replace

from everstep.core.node_reports import NodeReport
from everstep.core.stragglers.measurement import Measurement, Reporter
from everstep.core.stragglers.messages import Cause, NodeClocks, Place
from everstep.core.stragglers.windows import SampledStep, summarize

MODEL = Place(Cause.LINE, "train.py:40")
SAVE = Place(Cause.LINE, "train.py:90")
LOADER = Place(Cause.LOADER, "train.py:31")
COLLECTION = Place(Cause.GARBAGE_COLLECTION)
RANKS_PER_NODE = 2


class SimulatedJob:
    """`work(rank, step)` returns a step's own seconds by place, and `gpu` its seconds on the GPU.

    With `times_gpus=False` there are GPUs, but as under FSDP. `shapes(rank)` is a checksum.
    """

    def __init__(
        self, work, *, ranks=8, gpu=None, times_gpus=True, shapes=lambda _: 0, seed=0, **context
    ):
        self.work = work
        self.gpu = gpu
        self.measurement = Measurement()
        self.context = context
        self.round = "1"
        self.now = 0.0
        self.step = 0
        # The reports of these ranks are changed by a function, which may return None.
        self.tampered = {}
        self.requests = []
        self._times_gpus = times_gpus
        self._shapes = shapes
        self._random = random.Random(seed)
        self._samples = [[] for _ in range(ranks)]
        self._gpu_times = [[] for _ in range(ranks)]
        self._latest = {}
        self._step_ends_at = 0.0

    def _begin_step(self):
        self.step += 1
        began_at = self._step_ends_at
        for rank, samples in enumerate(self._samples):
            own_s = self.work(rank, self.step)
            gpu_s = self.gpu(rank, self.step) if self.gpu else 0.0
            self._step_ends_at = max(self._step_ends_at, began_at + sum(own_s.values()) + gpu_s)
            # The samples come every 0.1 s, so a time is rounded up or down to that.
            sampled = {it: int(10 * s + self._random.random()) / 10 for it, s in own_s.items()}
            samples.append(SampledStep(self.step, began_at, sampled))
            if self._times_gpus:
                self._gpu_times[rank].append((self.step, sum(own_s.values()) + gpu_s))

    def _windows(self, node):
        request = self._latest.pop(node, None)
        if request is None or request.window is None:
            return
        for rank in range(node * RANKS_PER_NODE, (node + 1) * RANKS_PER_NODE):
            gpu_times = self._gpu_times[rank] if self.gpu else None
            report = summarize(request.window, self._samples[rank], self._shapes(rank), gpu_times)
            if report := self.tampered.get(rank, lambda it: it)(replace(report, rank=rank)):
                yield report

    def pass_second(self):
        self.now += 1
        while self._step_ends_at <= self.now:
            self._begin_step()
        for node in range(len(self._samples) // RANKS_PER_NODE):
            wants_clocks = node in self._latest and self._latest[node].wants_clocks
            report = NodeReport(
                round=self.round,
                steps=self.step,
                windows=(*self._windows(node),),
                clocks=NodeClocks(error=f"at {self.now}") if wants_clocks else None,
            )
            reporter = Reporter(f"id{node}", f"gpu{node:02}", RANKS_PER_NODE)
            if request := self.measurement.record_report(
                reporter, report, self.now, **self.context
            ):
                self._latest[node] = request
                self.requests.append(request)

    def measure(self):
        """Ask as `everstep stragglers` does, and return the result."""
        for _ in range(4000):
            if result := self.measurement.ask("me", None, self.now).result:
                self.measurement.release("me")
                return result
            self.pass_second()
        raise AssertionError("the measurement does not end")

    def watch(self, seconds):
        """Watch as `--watch-stragglers` does. Return each change of the finding's kind."""
        self.measurement.is_watched = True
        kinds = [self._kind()]
        for _ in range(seconds):
            self.pass_second()
            if self._kind() != kinds[-1]:
                kinds.append(self._kind())
        return kinds[1:]

    def _kind(self):
        finding = self.measurement.result.finding
        return finding and finding.kind.value

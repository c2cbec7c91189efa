"""Passes the lighthouse's request for samples to this node's workers, and collects their reports.

core/stragglers/ says what is measured. The StepWatch sends the reports along with its own.
"""

import logging
import queue
import time

from everstep.core.stragglers.messages import NodeClocks, RankWindow, SampleSteps
from everstep.launcher.workers.gpu_clocks import read_clocks
from everstep.monitor.page import Words
from everstep.monitor.sampler_probe import SamplerProbe
from everstep.net.threads import start_daemon

log = logging.getLogger("everstep.monitor")


class StragglerWatch:
    """Serves the workers of one round. Any thread may call `on_request`, and one calls the rest."""

    def __init__(self, round_: str) -> None:
        self._round = round_
        self._probes: list[SamplerProbe] = []
        # Each request comes with the time of its arrival.
        self._requests: queue.SimpleQueue[tuple[SampleSteps, float]] = queue.SimpleQueue()
        self._is_reading_clocks = False
        self._clocks: queue.SimpleQueue[NodeClocks] = queue.SimpleQueue()

    def add(self, rank: int, words: Words) -> None:
        self._probes.append(SamplerProbe(rank, words))

    def on_request(self, request: SampleSteps) -> None:
        if request.round == self._round:
            self._requests.put((request, time.monotonic()))

    def poll(self) -> tuple[tuple[RankWindow, ...], NodeClocks | None]:
        """Carry out the new requests. Return the ranks' new reports, and any new clocks."""
        while not self._requests.empty():
            self._carry_out(*self._requests.get())
        clocks = None
        if not self._clocks.empty():
            clocks = self._clocks.get()
            self._is_reading_clocks = False
        return tuple(filter(None, (probe.take_report() for probe in self._probes))), clocks

    def _carry_out(self, request: SampleSteps, received_at: float) -> None:
        try:
            for probe in self._probes:
                probe.request(received_at + request.for_s, request.window)
        except OSError as error:
            log.warning("the workers cannot be sampled: %s", error)
        if request.wants_clocks and not self._is_reading_clocks:
            self._is_reading_clocks = True
            # nvidia-smi may hang, which must not stop the reports of the steps.
            start_daemon("everstep-clocks", self._read_clocks)

    def _read_clocks(self) -> None:
        self._clocks.put(read_clocks())

    def close(self) -> None:
        for probe in self._probes:
            probe.close()

"""Checks on a GPU that the sampler of `everstep stragglers` breaks no capture of a CUDA graph.

    python bench/launcher/sampler_capture.py [--captures 20]

The sampler runs at 100 times its rate, and times the steps as it does under DDP. Meanwhile a whole
step is captured again and again, in CUDA's strictest mode, with pauses in which the sampler must
query CUDA. Each graph is replayed, and its weights are compared with those of a plain step.
Emulated GPUs have no graphs, and take `--captures 0`. The last line is JSON.
"""

import argparse
import copy
import json
import tempfile
import time

import msgspec
import torch

from everstep.core.stragglers.messages import RankWindow
from everstep.monitor import page
from everstep.monitor.sampler import Sampler

INTERVAL_S = 0.001
PAUSE_S = 0.02
PLAIN_STEPS = 8
REPORT_TIMEOUT_S = 30.0


class Training:
    """A model whose steps the sampler is told of, as the hook of `everstep run` does."""

    def __init__(self, report_path: str) -> None:
        self.model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 1)).cuda()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.batch = torch.randn(32, 64).cuda()
        self.words = page.blank()
        self.words[page.W_STEP_AT] = time.monotonic_ns()
        self.words[page.W_SAMPLE_UNTIL] = 2**63
        self.sampler = Sampler(self.words, report_path, INTERVAL_S)
        self.sampler.start(self.optimizer)
        self.sampler.after_step(0)

    def step(self) -> None:
        self.optimizer.zero_grad()
        loss = self.model(self.batch).square().mean()
        time.sleep(PAUSE_S)
        loss.backward()
        self.optimizer.step()
        self.words[page.W_STEP_AT] = time.monotonic_ns()
        self.words[page.W_STEPS] += 1
        assert self.sampler.after_step(self.words[page.W_STEPS]), "the sampler has ended"
        time.sleep(PAUSE_S)

    def capture_and_replay(self) -> None:
        expected = copy.deepcopy(self.model)
        expected.zero_grad()
        expected(self.batch).square().mean().backward()
        torch.optim.SGD(expected.parameters(), lr=0.01).step()
        graph = torch.cuda.CUDAGraph()
        self.optimizer.zero_grad()
        with torch.cuda.graph(graph, capture_error_mode="global"):
            self.step()
        graph.replay()
        torch.testing.assert_close(self.model.state_dict(), expected.state_dict())

    def warm_up(self) -> None:
        """Make a step on a side stream, as torch's manual asks before a capture."""
        side = torch.cuda.Stream()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            self.step()
        torch.cuda.current_stream().wait_stream(side)

    def wait_for_report(self) -> None:
        end = self.words[page.W_WINDOW_END] = self.words[page.W_STEPS]
        deadline = time.monotonic() + REPORT_TIMEOUT_S
        while self.words[page.W_REPORTED_END] != end:
            assert time.monotonic() < deadline, "the sampler does not report"
            time.sleep(PAUSE_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--captures", type=int, default=20)
    args = parser.parse_args()
    with tempfile.NamedTemporaryFile() as file:
        training = Training(file.name)
        for _ in range(PLAIN_STEPS):
            training.step()
        training.warm_up()
        for _ in range(args.captures):
            training.capture_and_replay()
        training.step()
        training.wait_for_report()
        report = msgspec.json.decode(file.read(), type=RankWindow)
    training.words[page.W_SAMPLE_UNTIL] = 0
    while training.sampler.after_step(0):
        time.sleep(PAUSE_S)
    assert report.gpu_ms, f"the sampler has timed no step on the GPU: {report}"
    print(json.dumps({"captures": args.captures, "timed_steps": len(report.gpu_ms)}))


if __name__ == "__main__":
    main()

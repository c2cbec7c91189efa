"""Starts the job that `everstep campaign` tests on emulated machines, and follows its steps.

The *contender* is the launcher under test. Each worker loads probe.py, which writes the worker's
steps to a file, and reads *orders* such as "hang" from another file.
"""

import collections
import contextlib
import itertools
import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil

from everstep.commands.fault_injection.checker.figures import has_figure
from everstep.commands.fault_injection.checker.records import (
    Event,
    Intervention,
    Logged,
    Shown,
    Step,
    Usage,
    line_of,
    parse,
)
from everstep.commands.fault_injection.machines import Machines, usage_of
from everstep.commands.fault_injection.plan import Contender, Plan
from everstep.commands.fault_injection.suspects import BAD_SAMPLE_FILE
from everstep.errors import EverstepError

POLL_S = 0.05
LOG_LINES_SHOWN = 15
RECENT_STEPS = 10


class Stalled(Exception):
    """What the campaign waited for has not happened within `Plan.patience_s`."""


class Finished(Exception):
    """The script has come to its end."""


class WeightsNotFinite(Exception):
    """A NaN of the campaign has reached the weights, so further failures would show nothing."""


class _JobStep(NamedTuple):
    """One step of the whole job."""

    at: float
    # The digest of the weights after the step.
    weights: str


class Job:
    """The running job, as the campaign sees it.

    No thread watches the job. Its steps are read, and launchers that have ended are started again,
    only while a method of the section "waiting" runs.
    """

    def __init__(self, plan: Plan, contender: Contender, machines: Machines, folder: Path) -> None:
        self.plan = plan
        self.contender = contender
        self.machines = machines
        # The job's nodes, oldest first, and the machines that have not been used yet.
        self.nodes = plan.machines[: plan.nodes]
        self.spares = plan.machines[plan.nodes :]
        self.without_power: set[str] = set()
        # How many steps the job has made, including those that were lost later.
        self.steps_seen = 0
        self._folder = folder
        # For each node and local rank, the last step to which that worker has contributed. A worker
        # that is still catching up records steps too, but those are excluded here.
        self._last_step_of: dict[tuple[str, int], Step] = {}
        self._recent_steps: collections.deque[_JobStep] = collections.deque(maxlen=RECENT_STEPS)
        # How many bytes of each log, and of each worker's file of steps, have been read.
        self._read_offsets: dict[Path, int] = {}

    # ---- acting

    def start(self, *nodes: str) -> None:
        """Kill whatever runs on these nodes, and start their launchers.

        If the contender has `restarts_all`, this does so on all nodes that have power.
        """
        if self.contender.restarts_all:
            nodes = tuple(node for node in self.nodes if node not in self.without_power)
        self.machines.kill(*nodes)
        for node in nodes:
            self.machines.start(node, self.contender.command(node, self.nodes))

    def cut_power(self, *nodes: str) -> None:
        """Kill all processes of these nodes, without their peers being told.

        The kernel closes the sockets of a killed process, which tells its peers at once. A machine
        that loses power sends nothing. So the nodes are unplugged before the kill.
        """
        for node in nodes:
            self.machines.network.unplug(node)
        self.without_power.update(nodes)
        self.machines.kill(*nodes)

    def restore_power(self) -> None:
        nodes = [node for node in self.nodes if node in self.without_power]
        for node in nodes:
            self.machines.network.plug(node)
        self.without_power.difference_update(nodes)
        self.start(*nodes)

    def send_order(self, pid: int, text: str) -> Path:
        """Order a worker's probe to hang, raise or lag, for example. Return the order's file."""
        # The file is renamed into place, so that the probe never reads half an order.
        draft = self._folder / "orders" / "draft"
        draft.write_text(text)
        return draft.rename(draft.with_name(str(pid)))

    def repair_sample(self) -> None:
        """End a "bad-sample" failure, so that the sample no longer gives NaN."""
        (self._folder / "orders" / BAD_SAMPLE_FILE).unlink(missing_ok=True)

    def record(self, event: Event) -> None:
        with (self._folder / "events.jsonl").open("ab") as file:
            file.write(line_of(event))

    def record_usage(self) -> None:
        for node in self.nodes:
            roles = {
                self.worker_pid(node, rank): "worker" for rank in range(self.plan.nproc_per_node)
            }
            roles[self.machines.programs[node].pid] = "launcher"
            for pid, role in roles.items():
                with contextlib.suppress(psutil.NoSuchProcess):
                    self.record(Usage(node, pid, role, *usage_of(pid)))

    def record_status(self) -> None:
        """Record the figures of the job's status, and keep the whole of it in a file."""
        file = self._folder / "status.json"
        log = self.machines.log("status")
        asked_at = time.monotonic()
        with file.open("wb") as stdout, log.open("wb") as stderr:
            command = self.contender.status
            asking = self.machines.run(self.nodes[0], command, stdout=stdout, stderr=stderr)
        self.until(lambda: asking.poll() is not None, "the job's status")
        if asking.returncode:
            # Some options of the launcher hide the job from a command without options.
            return
        summary = json.loads(file.read_bytes())["summary"]
        restarts: collections.Counter[str] = collections.Counter()
        for group in summary["groups"]:
            if group["name"] and group["host"] in self.nodes:
                restarts[group["host"]] += group["restarts"]
        figures = {name: summary[name] for name in ("step", "goodput", "wall_s")}
        self.record(Shown(asked_at, time.monotonic(), restarts=dict(restarts), **figures))

    # ---- asking

    def worker_pid(self, node: str, local_rank: int) -> int:
        return self._last_step_of[node, local_rank].pid

    @property
    def step_s(self) -> float:
        """The median duration of the last steps, or 0 before the second step."""
        durations = [
            after.at - before.at for before, after in itertools.pairwise(self._recent_steps)
        ]
        return statistics.median(durations) if durations else 0.0

    # ---- waiting

    def until(self, is_reached: Callable[[], bool], what: str) -> None:
        """Wait until `is_reached()`, or raise Stalled. `what` completes "waiting for ..."."""
        deadline = time.monotonic() + self.plan.patience_s
        while not is_reached():
            if time.monotonic() > deadline:
                raise Stalled(f"timed out after {self.plan.patience_s:g} s waiting for {what}")
            time.sleep(POLL_S)
            self._read_steps()
            self._read_logs()
            self._restart_ended()

    def pause(self, seconds: float) -> None:
        # `until` keeps following the job, but wakes only every POLL_S. The sleep makes up the rest.
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() > end - POLL_S, "a pause to end")
        time.sleep(max(0.0, end - time.monotonic()))

    def until_steps(self, count: int) -> None:
        """Wait for `count` more steps. Each of them may take up to `Plan.patience_s`."""
        goal = self.steps_seen + count
        while self.steps_seen < goal:
            self._until_next_step()

    def _until_next_step(self) -> None:
        seen = self.steps_seen
        self.until(lambda: self.steps_seen > seen, "the job's next step")

    def until_all_train(self) -> None:
        """Wait until each worker has contributed to a step that ends after this call began."""
        since = time.monotonic()
        workers = list(itertools.product(self.nodes, range(self.plan.nproc_per_node)))

        def has_trained(worker: tuple[str, int]) -> bool:
            return worker in self._last_step_of and self._last_step_of[worker].at > since

        self.until(lambda: all(map(has_trained, workers)), "all workers to train")

    def _new_lines(self, file: Path) -> bytes:
        """Return the complete lines that this file has gained since the last call."""
        offset = self._read_offsets.get(file, 0)
        if file.stat().st_size <= offset:
            return b""
        with file.open("rb") as stream:
            stream.seek(offset)
            text = stream.read()
        text = text[: text.rfind(b"\n") + 1]
        self._read_offsets[file] = offset + len(text)
        return text

    def _read_logs(self) -> None:
        for node in self.nodes:
            text = self._new_lines(self.machines.log(node)).decode(errors="replace")
            for line in filter(has_figure, text.splitlines()):
                self.record(Logged(time.monotonic(), node, line))

    def _read_steps(self) -> None:
        steps = []
        for file in (self._folder / "steps").iterdir():
            steps += _contributed_steps(self._new_lines(file))
        for step in sorted(steps, key=lambda it: it.at):
            if step.is_ruined:
                raise WeightsNotFinite
            self._last_step_of[step.node, step.local_rank] = step
            # Every worker reports each step. To count it once, recognize it by `after`, the digest
            # of the new weights. Each part of a sharded model has its own digest, so use part 0.
            is_known = any(known.weights == step.after for known in self._recent_steps)
            if step.part == 0 and not is_known:
                self._recent_steps.append(_JobStep(step.at, weights=step.after))
                self.steps_seen += 1

    def _restart_ended(self) -> None:
        """Start each launcher again that has ended by itself.

        Raise EverstepError instead if the job has made no step yet, and Finished for exit code 0.
        """
        for node in self.nodes:
            launcher = self.machines.programs.get(node)
            code = None if launcher is None else launcher.poll()
            if code is None:
                continue
            # The workers may have recorded their first steps just before the launcher ended.
            self._read_steps()
            log = self.machines.log(node)
            if self.steps_seen == 0:
                lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
                heading = f"the job exited with code {code} before its first step. {log} ends with:"
                raise EverstepError("\n".join([heading, *lines]))
            if code == 0:
                raise Finished
            # A contender with `restarts_all` handles a failure by ending and being started again,
            # as a Slurm job does. The launchers of other contenders should survive a failure.
            if not self.contender.restarts_all:
                what = f"the launcher of {node} exited with code {code}"
                self.record(Intervention(time.monotonic(), what))
            self.start(node)


def _contributed_steps(text: bytes) -> list[Step]:
    """Return the steps in a worker's records to which that worker has contributed."""
    return [record for record in parse(text) if isinstance(record, Step) and record.counts]

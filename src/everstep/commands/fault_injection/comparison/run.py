"""Runs the script once to its end on emulated machines, and injects the faults that come due.

`everstep campaign` does this for a script without replica groups. `Orders` lists the faults. Rank 0
appends `FaultDue` to a shared file when it reaches a fault's step, and waits for the injection.
"""

import contextlib
import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec

from everstep.commands.fault_injection.comparison import faults, records
from everstep.commands.fault_injection.comparison.records import (
    Began,
    FaultDue,
    HasManager,
    Orders,
    Record,
)
from everstep.commands.fault_injection.machines import Machines
from everstep.commands.fault_injection.plan import PORT, Plan
from everstep.commands.fault_injection.private_files import PrivateFiles
from everstep.commands.fault_injection.probe import RUN_HIDDEN_SITECUSTOMIZE
from everstep.exit_codes import ExitCode

POLL_S = 0.05
PROGRESS_EVERY_S = 60.0
LOG_LINES_SHOWN = 20
_SITECUSTOMIZE = (
    "from everstep.commands.fault_injection.comparison import observer\nobserver.install({!r})\n"
)


class Run:
    """One run of the script. Call `perform`, and then read the public fields."""

    def __init__(self, plan: Plan, name: str, orders: Orders, say: Callable[[str], None]) -> None:
        self._plan = plan
        self._orders = orders
        self._say = say
        self._nodes = [f"node{number}" for number in range(plan.nodes)]
        self._random = random.Random(plan.seed)
        self._is_stopping = False
        # This has the logs, and the copies of the result files.
        self.folder = plan.results.resolve() / name
        # The folder in memory through which the campaign and the workers exchange orders, records
        # and final states.
        self.exchange = Path("/run", name)
        self.records: list[Record] = []
        # Why the script has not come to its end, or "".
        self.failure = ""
        # The directories that could not be made writable, each with the error of its mount.
        self.read_only: dict[Path, str] = {}

    @property
    def has_manager(self) -> bool:
        return HasManager() in self.records

    def copy_of(self, number: int) -> Path:
        """Return where this run's copy of the `number`-th path of `--compare` goes."""
        return self.folder / "files" / str(number) / Path(self._plan.compare[number]).name

    def log_tail(self) -> str:
        log = self.folder / "logs" / f"{self._nodes[0]}.log"
        lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        return "\n".join([f"{log} ends with:", *lines])

    def perform(self, environ: Mapping[str, str], writable: Collection[Path]) -> None:
        """Return when the job has ended or stalled, or has turned out to need replica groups."""
        variables = self._prepare(environ)
        hidden = self._plan.checkpoints and self._plan.checkpoints.resolve()
        with PrivateFiles(self.exchange / "private", writable, hidden) as self._files:
            self.read_only = self._files.refusals
            orders = msgspec.structs.replace(self._orders, written_to=self._files.written_to)
            (self.exchange / records.ORDERS).write_bytes(msgspec.json.encode(orders))
            with Machines(self._nodes, self.folder, variables, self._files) as self._machines:
                self._start(*self._nodes)
                self.failure = self._follow()
            self._keep_result_files()
        # This frees the memory that the script's files have taken.
        shutil.rmtree(self.exchange / "private", ignore_errors=True)

    def _prepare(self, environ: Mapping[str, str]) -> dict[str, str]:
        for folder, first in ((self.folder, "logs"), (self.exchange, "probe")):
            shutil.rmtree(folder, ignore_errors=True)
            (folder / first).mkdir(parents=True)
        for name in (records.RECORDS, records.STEPS):
            (self.exchange / name).touch()
        source = _SITECUSTOMIZE.format(str(self.exchange)) + RUN_HIDDEN_SITECUSTOMIZE
        (self.exchange / "probe" / "sitecustomize.py").write_text(source)
        search_path = filter(None, [str(self.exchange / "probe"), environ.get("PYTHONPATH")])
        workers = self._plan.nodes * self._plan.nproc_per_node
        return {
            "OMP_NUM_THREADS": str(max(1, len(os.sched_getaffinity(0)) // workers)),
            **environ,
            "PYTHONPATH": os.pathsep.join(search_path),
            "EVERSTEP_TOKEN": secrets.token_hex(16),
        }

    def _start(self, *nodes: str) -> None:
        plan = self._plan
        words = [sys.executable, "-m", "everstep.cli", "run", "--no-standby"]
        words += [f"--max-restarts={len(self._orders.faults)}", *plan.run_options]
        words += [f"--nnodes={plan.nodes}", f"--nproc-per-node={plan.nproc_per_node}"]
        words += ["--rdzv-backend=c10d", f"--rdzv-endpoint={self._nodes[0]}:{PORT}", *plan.script]
        self._machines.kill(*nodes)
        for node in nodes:
            self._machines.start(node, words)

    def _follow(self) -> str:
        """Inject the due faults until the job ends, stalls or turns out to have a Manager.

        Return why the job has failed, or "".
        """
        steps = 0
        stepped_at = said_at = time.monotonic()
        while not self.has_manager:
            time.sleep(POLL_S)
            codes = {launcher.poll() for launcher in self._machines.programs.values()}
            for record in records.read(self.exchange)[len(self.records) :]:
                self.records.append(record)
                if isinstance(record, FaultDue):
                    self._inject(record)
            if self._is_stopping and codes == {ExitCode.DRAINED}:
                self._is_stopping = False
                self._start(*self._nodes)
            elif None not in codes:
                code = next(filter(None, codes), 0)
                return f"the job has exited with code {code}" if code else ""

            now = time.monotonic()
            if (counted := (self.exchange / records.STEPS).stat().st_size) > steps:
                steps = counted
                stepped_at = now
            if now > stepped_at + self._plan.patience_s:
                return f"the job has made no step for {self._plan.patience_s:g} s (--patience)"
            if now > said_at + PROGRESS_EVERY_S:
                said_at = now
                self._say(f"  {steps:,} steps so far")
        return ""

    def _inject(self, due: FaultDue) -> None:
        kind = self._orders.faults[due.number].kind
        self._say(f"  {due.place}: {faults.DESCRIPTIONS[kind]}")
        match kind:
            case faults.NODE:
                # The first node runs the lighthouse.
                self._start(self._random.choice(self._nodes[1:]))
            case faults.STOP:
                self._is_stopping = True
                for launcher in self._machines.programs.values():
                    launcher.terminate()
            case faults.PROCESS | faults.AFTER_SAVE:
                pids = {it.rank: it.pid for it in self.records if isinstance(it, Began)}
                try:
                    os.kill(pids[self._random.choice(sorted(pids))], signal.SIGKILL)
                except ProcessLookupError:
                    # That rank's new process has not reported yet.
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pids[0], signal.SIGKILL)
        records.injected_marker(self.exchange, due.number).touch()

    def _keep_result_files(self) -> None:
        began_at = (self.exchange / records.ORDERS).stat().st_mtime
        for number, path in enumerate(self._plan.compare):
            with tempfile.TemporaryDirectory(dir=self.exchange) as folder:
                copy = Path(folder, "copy")
                command = self._files.command("cp", "-RLp", "--", path, str(copy))
                subprocess.run(command, capture_output=True)
                # A file that an earlier, real run has left would always compare as equal.
                files = (it for it in (copy, *copy.rglob("*")) if it.is_file())
                if any(file.stat().st_mtime >= began_at for file in files):
                    self.copy_of(number).parent.mkdir(parents=True)
                    shutil.move(copy, self.copy_of(number))

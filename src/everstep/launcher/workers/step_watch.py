"""Watches the optimizer steps of a script that has no es.Manager, and reports when they stall.

The watch runs in the agent. It sends the step count to the lighthouse, for `everstep status` and
the web page. It kills no worker, unless `--restart-on-hang` is given.

A stall may be harmless, such as a long validation, so at first it is only reported.
`--restart-on-hang` acts once the stall is overdue: no rank has been busy for a while, or it has
lasted very long. See core/hangs/stalls.py.
"""

import dataclasses
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from everstep.core.hangs.clocks import Clock, Mechanism
from everstep.core.hangs.findings import Hung
from everstep.core.hangs.stalls import StallJudge, StallPolicy
from everstep.core.node_news import NodeNews, Stall
from everstep.core.rendezvous.node_messages import RankNews, RankReport, RoundInfo
from everstep.core.status.standstill import BUSY_S
from everstep.launcher.config.settings import JobSettings
from everstep.link.node import NodeClient
from everstep.monitor.reader import Monitor
from everstep.monitor.step_probe import StepProbe, samples_of

POLL_S = 1.0
FASTEST_POLL_S = 0.1
# The watch polls at least this many times within the stall limit: with a limit of 3 s, it polls
# every 0.3 s. But it never polls faster than every FASTEST_POLL_S.
POLLS_PER_LIMIT_MIN = 10
# After this many steps without a Manager, the script is assumed to train without one.
STEPS_OF_TRAINING = 10

# This generated module makes torch install the step hook in a program that `--no-python` runs (see
# `with_plugin`). It ignores import errors: that program's Python may lack Everstep, and an
# exception would make `import torch` fail.
_PLUGIN = "everstep_step_plugin"
_PLUGIN_SOURCE = """\
def load():
    try:
        from everstep.monitor.step_hook import count_steps
    except Exception:
        return
    count_steps()
"""

log = logging.getLogger("everstep.monitor")


@dataclasses.dataclass(frozen=True)
class _Rank:
    monitor_id: int
    probe: StepProbe
    # This file is empty until the worker's script makes an es.Manager.
    steps_file: Path


class StepWatch:
    """Watches the workers of one start of a group on this node, on a thread of its own.

    Call `add` before each worker starts, then `start`, and `remove` when a worker has ended. The
    thread ends with the last worker. Any thread may call `remove`, `mark_stopping` and `end_hung`.
    """

    def __init__(
        self, settings: JobSettings, monitor: Monitor, client: NodeClient, round_: RoundInfo
    ) -> None:
        options = settings.options
        self._is_enabled = not options.no_step_watch
        self._restarts_on_hang = options.restart_on_hang
        # Whether a Manager in these workers would connect to a lighthouse, which then watches its
        # steps. A Manager without a lighthouse trains alone, so its steps are watched here.
        self._has_lighthouse = bool(
            settings.replica_groups or settings.environment.get("EVERSTEP_LIGHTHOUSE")
        )
        self._monitor = monitor
        self._client = client
        # The rendezvous round in which these workers were started. Its `size` counts the nodes.
        self._round = round_
        policy = StallPolicy(
            floor_s=options.ft_learned_timeout_floor,
            safety_factor=options.ft_safety_factor,
            timeout_s=options.hang_timeout,
        )
        self._judge = StallJudge(policy)
        # A learned limit is at least `floor_s`, but `--hang-timeout` can make `limit_s` shorter.
        shortest_limit_s = min(policy.floor_s, self._judge.limit_s)
        wanted_poll_s = max(shortest_limit_s / POLLS_PER_LIMIT_MIN, FASTEST_POLL_S)
        self._poll_s = min(wanted_poll_s, POLL_S)
        self._ranks: dict[str, _Rank] = {}
        self._ended: set[str] = set()
        self._has_started = False
        self._is_over = threading.Event()
        # While the workers are being stopped, a lack of steps is not a stall.
        self._is_stopping = False
        self._stall: Stall | None = None
        self._has_logged_stacks = False
        # True once the script has made a step without a Manager.
        self.has_stepped_without_manager = False
        # This is called once, when the script has made STEPS_OF_TRAINING steps without a Manager.
        self.on_training: Callable[[], None] | None = None

    def add(self, name: str, monitor_id: int, steps_file: Path) -> None:
        """Watch a worker that is about to start. `monitor_id` is its id in monitor/reader.py."""
        # The worker writes its step count into this shared memory.
        page = self._monitor.page_of(monitor_id)
        if not self._is_enabled or page is None:
            return
        descriptor, mapping = page
        probe = StepProbe(descriptor, mapping)
        try:
            probe.open()
        except OSError as error:
            log.warning("the steps of %s are not watched: %s", name, error)
            return
        self._ranks[name] = _Rank(monitor_id, probe, steps_file)

    def start(self) -> None:
        self._has_started = True
        if self._have_all_ended:
            self._is_over.set()
        if self._ranks:
            threading.Thread(target=self._run, name="everstep-steps", daemon=True).start()

    def remove(self, name: str) -> None:
        """Stop watching a worker. This must not block, or the worker's exit is reported late."""
        rank = self._ranks.get(name)
        if rank is None:
            return
        self._ended.add(name)
        # Report the final step count, since a short script may run entirely between two polls.
        self._report_steps(rank, rank.probe.stepped().steps)
        if self._has_started and self._have_all_ended:
            self._is_over.set()

    @property
    def _have_all_ended(self) -> bool:
        return len(self._ended) == len(self._ranks)

    def mark_stopping(self) -> None:
        """Report no more stalls, because the workers are being stopped."""
        self._is_stopping = True

    def end_hung(self) -> None:
        """End the rank that is most to blame for the stall, if there is a stall."""
        stall = self._stall
        rank = self._ranks.get(self._judge.suspect)
        if stall is None or rank is None or self._is_stopping:
            return
        self.mark_stopping()
        since = time.monotonic() - stall.for_s
        # The monitor ends the rank as if its heartbeat had been missing since the stall began.
        clock = Clock(Mechanism.HEARTBEAT, since, self._judge.limit_s)
        self._monitor.end_rank(Hung(rank.monitor_id, f"no step for {stall.for_s:.0f} s", clock))

    # ---- the watch's thread

    def _run(self) -> None:
        try:
            while not self._is_over.wait(self._poll_s):
                self._poll()
        finally:
            for rank in self._ranks.values():
                rank.probe.close()

    def _poll(self) -> None:
        running = {name: rank for name, rank in self._ranks.items() if name not in self._ended}
        # A script with a Manager is left to the lighthouse, which knows what the script waits for.
        if self._is_stopping or any(map(self._has_connected_manager, running.values())):
            return
        stepped = {name: rank.probe.stepped() for name, rank in running.items()}
        # Skip ranks that have made no step, and those whose script has ended (`at` is then 0).
        stepped = {name: last for name, last in stepped.items() if last.steps and last.at}
        if not stepped:
            return
        stall = None
        if any(rank.probe.is_in_debugger for rank in running.values()):
            self._judge.excuse()
        # `note` returns True once a rank has made no step for half the limit. Only then are the
        # ranks' stacks and I/O counters fetched (`samples_of`), which may take a second.
        if self._judge.note(stepped, time.monotonic()):
            stall = self._judge.judge(samples_of({name: running[name].probe for name in stepped}))
        # An overdue stall gets a rank killed, so no stall is overdue without `--restart-on-hang`.
        if stall is not None and not self._restarts_on_hang:
            stall = msgspec.structs.replace(stall, is_overdue=False)
        self._log(stall)
        self._stall = stall
        # All ranks run the same script, so any rank shows whether the script has a Manager.
        any_rank = running[next(iter(stepped))]
        highest_step_count = self._judge.steps
        self._report_steps(any_rank, highest_step_count)
        if stall is None or not stall.is_overdue:
            return
        # Stalled ranks on this node may just be waiting for busy ranks on another. So with several
        # nodes the lighthouse decides, from the reports of all nodes, and has the agent call
        # `end_hung`. The exception is a stall so long that it is overdue even if ranks are busy.
        if self._round.size == 1 or self._judge.is_overdue_even_if_busy(stall):
            self.end_hung()

    def _report_steps(self, rank: _Rank, steps: int) -> None:
        """Send the step count and any stall to the lighthouse, unless the script has a Manager."""
        if not steps or self._has_connected_manager(rank):
            return
        self.has_stepped_without_manager = True
        stall = None if self._have_all_ended else self._stall
        self._client.tell(NodeNews(round=str(self._round.round), steps=steps, stall=stall))
        on_training = self.on_training
        if steps >= STEPS_OF_TRAINING and on_training is not None:
            self.on_training = None
            on_training()

    def _log(self, stall: Stall | None) -> None:
        """Log and report a stall's start and end.

        `stall` is what this poll has found, and `self._stall` is still that of the previous poll.
        """
        suspect = self._judge.suspect
        if stall is None:
            if self._stall is not None:
                detail = f"the steps continue, after a pause of {self._stall.for_s:.0f} s"
                log.info("%s", detail)
                self._client.report(RankReport(news=RankNews.CLEARED, rank=suspect, detail=detail))
            self._has_logged_stacks = False
            return
        is_new_stall = self._stall is None
        detail = f"no step for {stall.for_s:.0f} s after step {self._judge.steps}: {stall.where}"
        # The stacks are logged once for each stall: at once if the ranks are idle, and only after
        # BUSY_S if they are busy, since busy ranks probably do useful work.
        if not self._has_logged_stacks and (not stall.is_busy or stall.for_s >= BUSY_S):
            self._has_logged_stacks = True
            then = "Nothing is ended (--restart-on-hang would restart the workers)"
            if self._restarts_on_hang:
                then = "If this lasts, the workers are restarted (--restart-on-hang)"
            if self._round.size > 1:
                then += ". These ranks may wait for another node: `everstep why` compares all nodes"
            log.warning("%s. %s\n%s", detail, then, stall.stacks.rstrip())
        elif is_new_stall:
            log.info("%s", detail)
        if is_new_stall:
            suspected = RankReport(
                news=RankNews.SUSPECTED,
                rank=suspect,
                detail=detail,
                age_s=stall.for_s,
                stacks=stall.stacks,
            )
            self._client.report(suspected)

    def _has_connected_manager(self, rank: _Rank) -> bool:
        """Return whether the worker has made a Manager that talks to the lighthouse."""
        try:
            return self._has_lighthouse and rank.steps_file.stat().st_size > 0
        except FileNotFoundError:
            return False


def with_plugin(environment: dict[str, str], scratch: Path) -> dict[str, str]:
    """Return an environment in which `import torch` counts the steps, in any program's Python.

    torch loads all `torch.backends` entry points at import, so this adds a folder to PYTHONPATH
    that declares one. Everstep's own package declares no such entry point, since every process that
    imports torch would then load Everstep.
    """
    folder = scratch / "plugin"
    dist_info = folder / f"{_PLUGIN}-0.dist-info"
    try:
        if not (dist_info / "entry_points.txt").exists():
            dist_info.mkdir(parents=True, exist_ok=True)
            (folder / f"{_PLUGIN}.py").write_text(_PLUGIN_SOURCE)
            (dist_info / "METADATA").write_text(
                f"Metadata-Version: 2.1\nName: {_PLUGIN}\nVersion: 0\n"
            )
            (dist_info / "entry_points.txt").write_text(
                f"[torch.backends]\nsteps = {_PLUGIN}:load\n"
            )
    except OSError as error:
        log.warning("a program's steps are not watched: %s", error)
        return environment
    paths = filter(None, (environment.get("PYTHONPATH"), str(folder)))
    return environment | {"PYTHONPATH": os.pathsep.join(paths)}

"""Causes each kind of failure that `everstep campaign` puts a job through.

The method for a kind returns when the rest is up to the job: an outage is over by then, but a hung
worker may still hang. A worker is made to fail or lag by an order: a file that probe.py reads
inside the worker's process.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable

from everstep.commands.fault_injection.checker.records import Failure, Intervention
from everstep.commands.fault_injection.job import Job, Stalled
from everstep.commands.fault_injection.schedule import Planned
from everstep.commands.fault_injection.storage import Storage

# A slow worker sleeps in each step for LAG_STEPS times the usual duration of a step. It stays slow
# for SLOW_STEPS steps.
LAG_STEPS = 2
SLOW_STEPS = 4
# A job is expected to save at least twice within this many intervals of `--save-every` steps.
SAVE_INTERVALS_MAX = 10
# A checkpoint counts as complete when its files have not changed for this many steps.
QUIET_STEPS = 2
# A sample stays bad for this many steps, so that a job cannot pass by putting it off for a step.
BAD_SAMPLE_STEPS = 5


class Strikes:
    """Injects the planned failures into a running job, one for each call of `strike`."""

    def __init__(self, job: Job, storage: Storage) -> None:
        self._job = job
        self._storage = storage
        # A checkpoint written up to this time may have been damaged or cut short by an earlier
        # failure of the disk. This is a file's modification time, not a monotonic one.
        self._suspect_until = 0.0

    def strike(self, planned: Planned) -> Failure:
        """Wait for the failure's time, make it, and wait until all workers train again."""
        job = self._job
        node = job.nodes[planned.node]
        self._wait_or_restart(lambda: self._wait_until_due(planned), f"before {planned.kind}")

        def fail_and_await_recovery() -> None:
            self._method_of(planned.kind)(planned, node)
            job.until_all_train()

        is_total = planned.kind in ("damage", "everything")
        hits_one_node = not is_total and planned.kind not in ("storage", "bad-sample")
        victim = node if hits_one_node else ""
        has_checkpoint = self._should_have_checkpoint()
        at = time.monotonic()
        try:
            self._wait_or_restart(fail_and_await_recovery, f"after {planned.kind}")
        finally:
            # Record the failure even if the campaign ends here, for example by Ctrl-C. Otherwise
            # the checker would count its cost towards the previous failure.
            failure = Failure(planned.kind, victim, at, time.monotonic(), is_total, has_checkpoint)
            job.record(failure)
        return failure

    def _should_have_checkpoint(self) -> bool:
        """Return whether the checker may demand that the job resumes from a checkpoint."""
        plan = self._job.plan
        if plan.checkpoints is None:
            return False
        # The newest checkpoint may be half written. If there are two, the older one is complete.
        if self._storage.count_saves() >= 2:
            return True
        # The disk shows fewer, but after this many steps the job ought to have saved.
        return self._job.steps_seen > SAVE_INTERVALS_MAX * plan.save_every

    def _wait_or_restart(self, wait: Callable[[], None], when: str) -> None:
        """Call `wait`. If it stalls, record that, repair everything, and start all nodes again."""
        job = self._job
        try:
            wait()
        except Stalled as stalled:
            job.record(Intervention(time.monotonic(), f"{when}: {stalled}"))
            job.machines.network.heal()
            job.repair_sample()
            job.restore_power()
            if job.plan.checkpoints is not None:
                self._storage.repair()
            job.start(*job.nodes)
            job.until_all_train()

    def _wait_until_due(self, planned: Planned) -> None:
        job = self._job
        more_steps, fraction_of_step = divmod(planned.after_steps, 1)
        job.until_steps(count=int(more_steps))
        if planned.kind == "damage":
            self._wait_for_checkpoints()
        # A worker may have died meanwhile without our doing, and the victim has to be alive.
        job.until_all_train()
        job.record_usage()
        job.pause(fraction_of_step * job.step_s)

    def _wait_for_checkpoints(self) -> None:
        """Wait until the newest checkpoint is complete, and there is an intact one before it.

        The newest is about to be damaged, and the job needs the other one to fall back on. If the
        job does not save twice in the expected time, this returns anyway.
        """
        job = self._job
        last_step = job.steps_seen + SAVE_INTERVALS_MAX * job.plan.save_every
        while job.steps_seen < last_step:
            files = self._storage.large_files()
            job.until_steps(count=QUIET_STEPS)
            is_quiet = files == self._storage.large_files()
            if is_quiet and self._storage.count_saves(since=self._suspect_until) >= 2:
                return

    def _method_of(self, kind: str) -> Callable[[Planned, str], None]:
        return {
            "process": self._kill_process,
            "node": self._cut_power,
            "first-node": self._replace_node,
            "hang": self._hang,
            "exception": self._raise,
            "slow": self._slow_down,
            "partition": self._partition,
            "storage": self._break_storage,
            "damage": self._damage_checkpoint,
            "everything": self._cut_all_power,
            "bad-sample": self._spoil_sample,
            "bad-gpu": self._spoil_gpu,
        }[kind]

    # ---- workers

    def _kill_process(self, planned: Planned, node: str) -> None:
        _kill(self._job.worker_pid(node, planned.local_rank))

    def _raise(self, planned: Planned, node: str) -> None:
        self._until_obeyed(self._job.worker_pid(node, planned.local_rank), "raise")

    def _hang(self, planned: Planned, node: str) -> None:
        pid = self._job.worker_pid(node, planned.local_rank)
        self._until_obeyed(pid, "hang")
        # Some launchers under test do not end a hung worker, so the campaign does it for them.
        if self._job.contender.watchdog_s is not None:
            self._job.pause(self._job.contender.watchdog_s)
            _kill(pid)

    def _until_obeyed(self, pid: int, text: str) -> None:
        # The worker deletes the order's file when it obeys, which it does in `backward()`.
        order = self._job.send_order(pid, text)
        self._job.until(lambda: not order.exists(), "the worker to call backward()")

    def _slow_down(self, planned: Planned, node: str) -> None:
        job = self._job
        pid = job.worker_pid(node, planned.local_rank)
        order = job.send_order(pid, f"lag {LAG_STEPS * job.step_s}")
        job.until_steps(count=SLOW_STEPS)
        order.unlink()

    # ---- wrong numbers

    def _spoil_sample(self, planned: Planned, node: str) -> None:
        job = self._job
        self._until_obeyed(job.worker_pid(node, planned.local_rank), "spoil")
        # Steps from before the order may still be unread, and must not be counted.
        job.until_all_train()
        job.until_steps(count=BAD_SAMPLE_STEPS)
        job.repair_sample()

    def _spoil_gpu(self, planned: Planned, node: str) -> None:
        job = self._job
        pid = job.worker_pid(node, planned.local_rank)
        order = job.send_order(pid, "nan")

        def has_life_ended() -> bool:
            return not order.exists() or job.worker_pid(node, planned.local_rank) != pid

        try:
            job.until(has_life_ended, "the group that computes NaN to be excluded")
        finally:
            order.unlink(missing_ok=True)

    # ---- nodes and the network

    def _cut_power(self, planned: Planned, node: str) -> None:
        self._job.cut_power(node)
        self._job.pause(planned.outage_s)
        self._job.restore_power()

    def _replace_node(self, planned: Planned, node: str) -> None:
        """Cut the node's power for good, and start a machine with another name and address.

        For this kind of failure, "first-node", the schedule always picks the oldest node.
        """
        job = self._job
        job.cut_power(node)
        job.pause(planned.outage_s)
        job.nodes = [*(other for other in job.nodes if other != node), job.spares.pop(0)]
        job.start(job.nodes[-1])

    def _partition(self, planned: Planned, node: str) -> None:
        self._job.machines.network.cut_off(node)
        self._job.pause(planned.outage_s)
        self._job.machines.network.heal()

    def _cut_all_power(self, _planned: Planned, _node: str) -> None:
        self._job.cut_power(*self._job.nodes)
        self._job.restore_power()

    # ---- checkpoints

    def _break_storage(self, planned: Planned, _node: str) -> None:
        """Make the disk full or read-only, for so long that the job tries to save meanwhile."""
        job = self._job
        storage = self._storage
        break_disk = storage.refuse_writes if planned.disk_is_read_only else storage.fill
        # `break_disk` returns False if a write gets in its way, and `until` then calls it again.
        job.until(break_disk, "a moment when no checkpoint is being written")
        job.until_steps(count=job.plan.save_every + QUIET_STEPS)
        # The job may retry a failed save, so the disk stays broken for some more seconds.
        job.pause(planned.outage_s)
        job.until(storage.repair, "the disk to be repaired")
        self._suspect_until = storage.last_written()

    def _damage_checkpoint(self, _planned: Planned, _node: str) -> None:
        """Damage the newest checkpoint, and cut all power so that the job has to read it."""
        self._job.cut_power(*self._job.nodes)
        self._storage.damage()
        self._suspect_until = self._storage.last_written()
        self._job.restore_power()


def _kill(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)

"""Looks out for a loop that counts its steps by itself, such as `for step in range(1000)`.

Suppose that a group restarts at step 600. Its loop counts from 0 again, and so would run until step
1600. Normally the older groups finish at step 1000, and the restarted group is stopped then. But if
no older group is left, the restarted group trains too many steps.

Everstep does not see the loop, only its calls. So if this process's first step is above 0:

    the script                                   it is warned   the lighthouse is told
    iterates over steps or epochs of ours        no             no
    only asks for the job's step or epoch        no             yes: it may merely print that
    does neither                                 yes            yes

The lighthouse must know, because such a group begins one more step at the job's end. It waits there
for the others, which may be busy with their final save, and must not be called stuck for that.
"""

from everstep.monitor.script_line import script_line
from everstep.replica_groups.engine.member.runtime import MemberRuntime

# The warning waits for this step of the process. A script may ask only at the bottom of its loop,
# after it has stepped two optimizers.
WARNING_AT_STEP = 3

_WARNING = (
    "%s: the job was at step %d when this script started, but the script has not read the current "
    "step. If this loop keeps its own counter from 0, it will train too many steps, unless an "
    "older group ends the job. Write `for step in manager.steps(n):`, or for epochs `for epoch in "
    "sampler.epochs(n):`"
)


class OwnCount:
    """Decides in this process's first steps whether its loop may run past the job's end."""

    def __init__(self) -> None:
        # While this is False, `step_made` must be called.
        self.is_done = False
        # The script has asked for the job's step or epoch.
        self.has_asked = False
        # The script may leave even a loop of ours by a count of its own, as accelerate's do.
        self.may_break = False
        self._follows_job = False
        self._first_step = 0
        self._steps = 0

    def follows_job(self) -> None:
        """Note that the script's loop ends where the job does, as one over `manager.steps()`."""
        if not self._follows_job:
            self._follows_job = True
            # The lighthouse may have been told otherwise in an earlier step.
            self.is_done = False

    def step_made(self, step: int, runtime: MemberRuntime) -> None:
        """Count a step of this process. `step` is the number of steps that the job has made."""
        if self._steps == 0:
            self._first_step = step
        self._steps += 1
        may_count = self.may_break or not self._follows_job
        # The group's leader speaks for all its ranks.
        may_overrun = self._first_step > 0 and may_count and runtime.group_rank == 0
        runtime.note_own_count(may_overrun)
        if not may_overrun or self.has_asked or self._follows_job:
            self.is_done = True
        elif self._steps == WARNING_AT_STEP:
            self.is_done = True
            runtime.log.warning(_WARNING, script_line() or "the training loop", self._first_step)

"""Reads from Slurm's variables how Slurm has started this process.

In this file a *step* is Slurm's word for one run of `srun`, and has nothing to do with training. A
step has one or more processes, its *tasks*, which are numbered from 0 in SLURM_PROCID. A batch
script is not such a step, but it has SLURM_PROCID=0 too. So SLURM_PROCID is unique only among the
tasks of one step, and not across steps or jobs.
"""

import dataclasses
from collections.abc import Mapping

from everstep.settings import spelling
from everstep.settings.config import count_in


@dataclasses.dataclass(frozen=True, kw_only=True)
class SlurmTask:
    """This process's place in a Slurm job. Outside of Slurm all fields have their defaults."""

    # The job's id. It survives a requeue, and differs between the jobs of a job array.
    job: str = ""
    # Slurm's name for this machine.
    node: str = ""
    # The number of tasks that were started together, including this one. 0 means unknown.
    tasks: int = 0
    # Whether the batch script has started this process directly, without `srun`.
    is_in_batch_script: bool = False


def was_requeued(environ: Mapping[str, str]) -> bool:
    """Return whether Slurm has started this job before."""
    return spelling.variable(environ, "SLURM_RESTART_COUNT") not in ("", "0")


def slurm_task(environ: Mapping[str, str]) -> SlurmTask:
    """Read Slurm's variables. Raises ConfigError if a numeric one is malformed."""
    job = spelling.variable(environ, "SLURM_JOB_ID")
    node = spelling.variable(environ, "SLURMD_NODENAME")
    if not spelling.variable(environ, "SLURM_PROCID"):
        # This process is not a Slurm task. It may run in the shell of `salloc`, for example.
        return SlurmTask(job=job, node=node)
    is_task_zero = count_in(environ, "SLURM_PROCID") == 0
    tasks_of_step = count_in(environ, "SLURM_STEP_NUM_TASKS")
    is_in_step = tasks_of_step > 0 or bool(spelling.variable(environ, "SLURM_STEP_ID"))
    if job and is_task_zero and not is_in_step:
        # This is the batch script. Ignore its SLURM_NTASKS, which counts what `srun` would start.
        return SlurmTask(job=job, node=node, tasks=1, is_in_batch_script=True)
    return SlurmTask(job=job, node=node, tasks=tasks_of_step or count_in(environ, "SLURM_NTASKS"))

"""Looks for mistakes in the Slurm or container setup when an agent starts."""

import logging
import os

from everstep.launcher.config.settings import JobSettings
from everstep.link.discovery.local_lighthouses import temporary_folder
from everstep.settings.slurm import slurm_task

log = logging.getLogger("everstep.launcher")


def check_start(settings: JobSettings) -> None:
    """Warn of mistakes in the Slurm setup. Raise ConfigError if no temporary folder is writable."""
    # This is called only for the ConfigError that it may raise.
    temporary_folder()
    task = slurm_task(settings.environment)
    if task.is_in_batch_script:
        log.warning(
            "this agent is not running in a step of Slurm job %s, so `#SBATCH --signal` does not "
            "reach it, and the work since the last checkpoint may be lost at the time limit: "
            "write `srun everstep run ...`",
            task.job,
        )
    workers = settings.workers_on_node
    cpus = len(os.sched_getaffinity(0))
    if task.job and cpus < workers:
        log.warning(
            "the %d workers of this node share %s, which slows them down: give sbatch, salloc and "
            "srun --cpus-per-task=%d or more",
            workers,
            "one CPU" if cpus == 1 else f"{cpus} CPUs",
            workers,
        )

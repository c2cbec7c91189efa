"""Tells whether an earlier run of this job has made a step.

A job that has never made a step ends at its third failure. One that has is retried for much longer,
since its script is known to work (core/lighthouse/no_progress.py). The lighthouse's journal knows
which it is, but a lighthouse within an agent takes its journal with it when the job ends.

So each machine keeps a record, which is an empty file in the local registry of the user's jobs.
A requeued job may get other machines, so a job that Slurm has requeued counts as having stepped.
"""

import contextlib
import hashlib
import os
from pathlib import Path

from everstep.errors import ConfigError
from everstep.launcher.config.settings import JobSettings
from everstep.link.discovery import local_lighthouses
from everstep.settings.slurm import was_requeued

RECORDS_MAX = 100
_PREFIX = "has-stepped-"


class EarlierRuns:
    """The record of the job that has this name, working directory, script and arguments.

    Errors in reading or writing the record are ignored, since a job can do without its record.
    """

    def __init__(self, settings: JobSettings) -> None:
        self._settings = settings
        # The first is about earlier runs, and `read` sets it. The second is about this run.
        self.has_job_stepped = False
        self.has_noted_step = False

    def read(self) -> None:
        self.has_job_stepped = was_requeued(self._settings.environment)
        with contextlib.suppress(ConfigError, OSError):
            self.has_job_stepped |= self._path().exists()

    def note_step(self) -> None:
        """Note that this run has made a step."""
        self.has_noted_step = True
        with contextlib.suppress(ConfigError, OSError):
            local_lighthouses.write_file(self._path(), b"")
            for old in local_lighthouses.newest_files(f"{_PREFIX}*")[RECORDS_MAX:]:
                old.unlink(missing_ok=True)

    def forget(self) -> None:
        """Note that the job is complete. The same command then begins a new one."""
        with contextlib.suppress(ConfigError, OSError):
            self._path().unlink(missing_ok=True)

    def _path(self) -> Path:
        options = self._settings.options
        job = ascii((options.rdzv_id, os.getcwd(), options.script, *options.script_args))
        digest = hashlib.sha256(job.encode()).hexdigest()
        return local_lighthouses.path_in_folder(f"{_PREFIX}{digest[:16]}")

"""Carries the workers' notes of a converted script's saves over to the job's next run.

With those notes, a script that has saved and then does not resume is stopped before it overwrites
its checkpoint (replica_groups/engine/converted/script_saves.py). A job that is queued again has new
agents, and perhaps other machines. So the notes are copied into the working directory.

A person may run the same command to begin a new training, which must not be stopped. So a run gets
the notes only in two cases, each of which has a file of its own:

- A scheduler has started the same *submission* again.
- The command's last run has given up waiting for a node, and has asked to be queued again.
"""

import hashlib
import logging
from pathlib import Path

from everstep.launcher.config.settings import JobSettings
from everstep.monitor import agent_notes
from everstep.settings import spelling
from everstep.settings.slurm import slurm_task, was_requeued

_PREFIX = "everstep-saves-"
_FAILS = (
    "%s. If this job is queued again, nothing checks that its script resumes before it saves. Run "
    "it in a directory that it may write to"
)

log = logging.getLogger("everstep.launcher")


class LastingSaves:
    """The copies of one agent's notes. Only the agent's loop uses it."""

    def __init__(self, settings: JobSettings) -> None:
        """`settings.environment` must be the agent's own, and not the one for its workers."""
        environment = settings.environment
        job_id = spelling.variable(environment, "EVERSTEP_JOB_ID")
        # The tasks of a job array run the same command.
        task = environment.get("SLURM_ARRAY_TASK_ID")
        command = (settings.options.script, *settings.options.script_args, task)
        # The agent's folder, which has the workers' notes. `read` sets it.
        self._scratch = Path()
        self._of_given_up = _path("", command)
        self._of_submission: Path | None = None
        if slurm_job := slurm_task(environment).job:
            self._of_submission = _path(f"{slurm_job}-", command)
        elif job_id and "KUBERNETES_SERVICE_HOST" in environment:
            self._of_submission = _path("", (*command, job_id))
        # A person can run a command many times in one allocation of Slurm's. Without a requeue,
        # only a batch script that names the job shows that these are runs of one job.
        self._continues_submission = bool(job_id) or was_requeued(environment)
        self._copied_bytes = 0
        self._has_stepped = False
        self._has_warned = False
        self.has_given_up = False

    def read(self, scratch: Path) -> None:
        """Put the notes of earlier runs into the agent's folder."""
        self._scratch = scratch
        if not self._continues_submission:
            self._remove(self._of_submission)
        for path in filter(None, (self._of_submission, self._of_given_up)):
            try:
                if notes := _lines_of(path):
                    agent_notes.inherit_saves(self._scratch, notes, str(path.absolute()))
            except OSError as error:
                self._warn(error)

    def note_step(self) -> None:
        """Note that this run has made a step, so it is the one that was asked for."""
        self._has_stepped = True
        self._remove(self._of_given_up)

    def poll(self) -> None:
        """Copy any new notes at once, since all nodes may be killed. One node of the job calls this."""
        size = agent_notes.size_of_saves(self._scratch)
        if self._has_stepped and size != self._copied_bytes:
            self._copied_bytes = size
            self._copy_to(self._of_submission)

    def close(self, *, is_job_over: bool) -> None:
        """`is_job_over` says that the job is complete, or that a person has stopped it."""
        if is_job_over:
            self._remove(self._of_submission)
            return
        self.poll()
        if self.has_given_up:
            self._copy_to(self._of_given_up)

    def _copy_to(self, path: Path | None) -> None:
        if path is None:
            return
        try:
            if new := agent_notes.saves(self._scratch) - _lines_of(path):
                with path.open("a", encoding="ascii") as file:
                    file.write("".join(f"{line}\n" for line in sorted(new)))
        except OSError as error:
            self._warn(error)

    def _remove(self, path: Path | None) -> None:
        try:
            if path is not None and path.exists():
                path.unlink(missing_ok=True)
        except OSError as error:
            self._warn(error)

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(_FAILS, error)


def _path(label: str, identity: tuple[object, ...]) -> Path:
    digest = hashlib.sha256(ascii(identity).encode()).hexdigest()
    return Path(f"{_PREFIX}{label}{digest[:12]}")


def _lines_of(path: Path) -> set[str]:
    try:
        return set(path.read_text(encoding="ascii", errors="ignore").split())
    except FileNotFoundError:
        return set()

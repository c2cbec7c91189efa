"""Ends a worker that runs under `--job-ranks`, but calls torch's own `init_process_group()`.

Its WORLD_SIZE covers all replica groups, while its MASTER_ADDR leads only to its own group. So
torch would wait for the other ranks until its timeout, which is half an hour for Gloo. torch has no
hook for that call, so a thread looks at the script's stack until the script has made a Manager.
"""

import logging
import os
import sys
import threading
import time
from pathlib import Path

from everstep.errors import ConfigError
from everstep.logs import write_line
from everstep.monitor.error_file import write_error
from everstep.monitor.steps_file import read_progress
from everstep.settings.worker_environment import steps_path

LOOK_EVERY_S = 1.0

_UNCONVERTED = (
    "the script calls dist.init_process_group(), which cannot connect replica groups, and "
    "--job-ranks is only for a script with es.init_process_group(). If it has a trainer's adapter "
    "or es.Manager(), as for FSDP, write --replica-groups auto instead of --job-ranks. If it is a "
    "DDP script, convert it as `everstep help convert` shows. To run a script without Everstep's "
    "calls, or with in-memory checkpoints, remove both options"
)


def watch_for_torchs_group() -> None:
    """Start the thread. Call this before the script, in a worker under `--job-ranks`."""
    threading.Thread(target=_watch, name="everstep-unconverted", daemon=True).start()


def _watch() -> None:
    while True:
        time.sleep(LOOK_EVERY_S)
        # Check this before the file below. A Manager that started between the two checks would
        # otherwise have its process group taken for torch's own.
        uses_torchs_group = _uses_torchs_group()
        # Only a Manager writes this file, so the script is converted.
        if read_progress(Path(steps_path())) is not None:
            return
        if uses_torchs_group:
            write_line(logging.ERROR, _UNCONVERTED)
            write_error(ConfigError(_UNCONVERTED), trace=None)
            os._exit(ConfigError.exit_code)


def _uses_torchs_group() -> bool:
    """Return whether torch's default group exists, or the main thread is about to make it."""
    # The module may be half imported.
    is_initialized = getattr(sys.modules.get("torch.distributed"), "is_initialized", None)
    if is_initialized is None:
        return False
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        code = frame.f_code
        if code.co_name == "init_process_group" and code.co_filename.endswith("_c10d.py"):
            return True
        frame = frame.f_back
    return bool(is_initialized())

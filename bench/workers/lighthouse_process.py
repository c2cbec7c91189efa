"""Runs a lighthouse for a job that has far more processes than this machine has cores."""

import contextlib
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import everstep as es

PATIENCE_S = 600


@contextlib.contextmanager
def patient_lighthouse() -> Iterator[tuple[str, int]]:
    """Yield the address and the process id of a lighthouse that keeps a journal."""
    with (
        tempfile.TemporaryDirectory(prefix="everstep-scale-") as folder,
        subprocess.Popen(
            [sys.executable, __file__, folder], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as process,
    ):
        try:
            assert process.stdout is not None
            yield process.stdout.readline().decode().strip(), process.pid
        finally:
            process.terminate()


def serve(folder: Path) -> None:
    es.configure_logging()
    settings = es.LighthouseSettings(
        port=0,
        state_dir=folder,
        join_timeout_s=PATIENCE_S,
        heartbeat_timeout_s=PATIENCE_S,
        node_timeout_s=PATIENCE_S,
        stuck_timeout_s=PATIENCE_S,
    )
    with es.Lighthouse.in_thread(settings) as lighthouse:
        print(lighthouse.address, flush=True)
        signal.pause()


if __name__ == "__main__":
    serve(Path(sys.argv[1]))

"""Runs a lighthouse for a job that has far more processes than this machine has cores."""

import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import everstep as es
from workers.job import Job, report

PATIENCE_S = 600


def start_patient_lighthouse(job: Job) -> tuple[str, int]:
    """Return the address and the process id of a lighthouse that keeps a journal."""
    process = job.start("the lighthouse", [sys.executable, __file__, job.folder / "lighthouse"])
    return job.next_report(process)["address"], process.pid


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
        report("listening", address=lighthouse.address)
        signal.pause()


if __name__ == "__main__":
    serve(Path(sys.argv[1]))

"""The rival, torchft, where it is installed: an environment of its own, never one of Everstep's dependencies."""

import contextlib
import importlib.util
import socket
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from workers.job import Job, free_port

# torchft has no wheel for Everstep's Python, so `make bench-venv` installs it with an older one.
OWN_PYTHON = Path(__file__).resolve().parents[2] / ".venv-torchft" / "bin" / "python"


def python() -> Path:
    """Return an interpreter that has torchft, or exit."""
    if importlib.util.find_spec("torchft") is not None:
        return Path(sys.executable)
    if not OWN_PYTHON.with_name("torchrun").exists():
        sys.exit("torchft is not installed: run `make bench-venv`")
    return OWN_PYTHON


def require() -> None:
    """Exit unless this interpreter has torchft, for a benchmark that runs it beside Everstep."""
    if importlib.util.find_spec("torchft") is None:
        sys.exit(
            "this benchmark imports torchft and Everstep together: build torchft from its source "
            f"for {sys.executable}, or leave out --with"
        )


def start_lighthouse(job: Job, **options: int) -> str:
    """Start its lighthouse with these options of its command line, and return the URL."""
    port = free_port()
    command = [python().with_name("torchft_lighthouse"), "--bind", f"127.0.0.1:{port}"]
    command += [word for name, value in options.items() for word in (f"--{name}", str(value))]
    job.start("torchft's lighthouse", command)
    job.until(lambda: _listens(port), "torchft's lighthouse listens", every_s=0.05)
    return f"http://127.0.0.1:{port}"


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def manager(lighthouse_address: str, group: int, store_port: int, **options: Any) -> Iterator[Any]:
    """One replica group of one rank. `state_dict` and `load_state_dict` are needed only where groups rejoin."""
    from torchft import Manager, ProcessGroupGloo

    made = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=options.pop("timeout_s", 60.0))),
        rank=0,
        world_size=1,
        store_addr="localhost",
        store_port=store_port,
        lighthouse_addr=lighthouse_address,
        replica_id=f"bench_{group}",
        hostname="localhost",
        **{"load_state_dict": None, "state_dict": None, "min_replica_size": 1, **options},
    )
    try:
        yield made
    finally:
        made.shutdown(wait=False)

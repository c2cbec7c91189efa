"""Starts `everstep run` as a real process.

`python -m tests.support.kit.agents` takes the same arguments. It hardly pauses between restarts, logs bare
messages, and in a `cold` test it fails if the agent has imported torch.
"""

import logging
import os
import sys
from pathlib import Path

from everstep.core.restarts.restart_policy import BudgetPolicy
from everstep.errors import ConfigError
from everstep.launcher.config.settings import settings_of
from everstep.launcher.run import run
from everstep.logs import write_line
from tests.support.fork_server import ForkingPopen
from tests.support.processes import Spawned, Spawner

ROOT = Path(__file__).parents[3]
QUIET = {"TORCH_CPP_LOG_LEVEL": "ERROR", "EVERSTEP_LIGHTHOUSE": None, "EVERSTEP_JOB_ID": None}


def main() -> int:
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    settings = settings_of(sys.argv[1:], os.environ)
    try:
        code = run(settings, budget=BudgetPolicy(pause_s=0.001, pause_max_s=0.1))
    except ConfigError as error:
        write_line(logging.ERROR, str(error))
        return 90
    is_forked = ForkingPopen.server is not None
    assert is_forked or "torch" not in sys.modules, "the agent has imported torch"
    return code


def start_agent(
    spawn: Spawner, folder: Path, *arguments: str, as_typed: bool = False, **environment: str | None
) -> Spawned:
    """Start `everstep run ARGUMENTS`. Its script can import `tests.support.kit`.

    An agent that is killed leaves its files in `folder`. With `as_typed` it is the command itself,
    with the log that people see and the real pauses between restarts.
    """
    # The emulation of GPUs lies on the inherited path.
    paths = filter(None, [os.environ.get("PYTHONPATH"), str(ROOT / "src"), str(ROOT)])
    env = QUIET | {"PYTHONPATH": os.pathsep.join(paths), "TMPDIR": str(folder)} | environment
    if as_typed:
        return spawn(["-m", "everstep.cli", "run", *arguments], env=env)
    if "--no-standby" in arguments:  # nor does the script use torch: nobody needs a store
        env.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    return spawn(["-m", "tests.support.kit.agents", *arguments], env=env)


def script(folder: Path, source: str, name: str = "script.py") -> str:
    path = folder / name
    path.write_text(source)
    return str(path)


def stderr_of(agent: Spawned) -> str:
    return agent.stderr_path.read_text(errors="replace")


if __name__ == "__main__":
    sys.exit(main())

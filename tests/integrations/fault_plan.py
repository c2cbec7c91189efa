"""What befalls a trainer's job of two groups, at given steps, and what its groups write at the end."""

import json
import os
import re
import resource
import signal
from pathlib import Path
from typing import Any

from everstep.monitor.saves import has_agent_signalled
from tests.support.kit.agents import start_agent, stderr_of
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 400.0
# On the full disk, no file grows beyond this. The notes for the agent are smaller.
ROOM_BYTES = 512


def fill_disk(is_full: bool) -> None:
    """Have the kernel refuse this process's writes, or accept them again."""
    _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (ROOM_BYTES if is_full else most, most))


class FaultPlan:
    """`plan` has the steps: `main_dies`, `other_dies`, `stops`, and the range `is_full`."""

    def __init__(self, folder: Path, plan: dict[str, Any]) -> None:
        self._folder = folder
        self._plan = plan
        self._group = os.environ["REPLICA_GROUP_ID"]

    def after_step(self, step: int, *, is_main: bool) -> None:
        dies = "main_dies" if is_main else "other_dies"
        if step == self._plan.get(dies) and self._is_first_time(dies):
            os.kill(os.getpid(), signal.SIGKILL)
        if step == self._plan.get("stops") and is_main and self._is_first_time("stops"):
            os.kill(os.getppid(), signal.SIGTERM)
            wait_until(has_agent_signalled, DEADLINE_S)
        full = range(*self._plan.get("is_full", [0]))
        if full and step in (full.start, full.stop):
            fill_disk(False)
            if is_main:
                self.write(f"files-{step}", files=files_in(self._folder / "saved"))
        fill_disk(step in full)

    def _is_first_time(self, name: str) -> bool:
        mark = self._folder / name
        is_first = not mark.exists()
        mark.touch()
        return is_first

    def write(self, name: str, **what: Any) -> None:
        (self._folder / f"{name}.json").write_text(json.dumps(what))

    def write_end(self, **what: Any) -> None:
        fill_disk(False)
        self.write(f"end-{self._group}", **what)


def files_in(folder: Path) -> dict[str, Any]:
    """Return the size of each file, or where it links to."""
    return {
        str(it.relative_to(folder)): os.readlink(it) if it.is_symlink() else it.stat().st_size
        for it in sorted(folder.rglob("*"))
        if not it.is_dir()
    }


def run(
    spawn: Spawner, folder: Path, job: str, *, code: int = 0, groups: int = 2, **plan: Any
) -> str:
    """Run `job FOLDER PLAN`, and return its log."""
    folder.mkdir(exist_ok=True)
    # With --tee the workers write into pipes, which the full disk leaves alone.
    options = ["--replica-groups", str(groups), "--max-restarts", "2", "--no-standby", "--tee", "3"]
    command = [*options, job, str(folder), json.dumps(plan)]
    quiet = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": ""}
    agent = start_agent(spawn, folder, *command, as_typed=True, **quiet)
    assert agent.wait(DEADLINE_S) == code, agent.output()
    return stderr_of(agent)


def deaths_in(log: str) -> int:
    return len(re.findall(r"WARNING group \d died", log))


def written(folder: Path, name: str) -> Any:
    """Return what a group has written, with no trace of the folder that it ran in."""
    return json.loads((folder / f"{name}.json").read_text().replace(str(folder), ""))


def leaves(tree: Any, path: str = "") -> dict[str, Any]:
    """Flatten dicts and lists, for `pytest.approx`."""
    if not isinstance(tree, dict | list):
        return {path: tree}
    items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return {name: it for key, value in items for name, it in leaves(value, f"{path}/{key}").items()}

"""Runs job.py, with Everstep or without, and reads what it has left behind."""

import importlib
import json
import os
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.kit.agents import ROOT, start_agent, stderr_of
from tests.support.processes import Spawner

JOB = str(Path(__file__).with_name("job.py"))
DEADLINE_S = 480.0
QUIET = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def run_groups(
    spawn: Spawner, folder: Path, *, gpus: int = 0, groups: int = 2, code: int = 0, **settings: Any
) -> str:
    """Run groups with so many GPUs each, or with one CPU, and return their log."""
    restarts = groups if settings.get("victim") == "all" else int("victim" in settings)
    options = ["--replica-groups", str(groups), "--nproc-per-node", str(gpus or 1), "--no-standby"]
    options += ["--max-restarts", str(restarts)]
    environment = QUIET | {"CUDA_VISIBLE_DEVICES": ",".join(map(str, range(groups * gpus)))}
    command = [JOB, str(folder), json.dumps(settings)]
    agent = start_agent(spawn, folder, *options, *command, as_typed=True, **environment)
    assert agent.wait(DEADLINE_S) == code, agent.output()
    return stderr_of(agent)


def run_plain(spawn: Spawner, folder: Path, **settings: Any) -> None:
    """Run the plain Trainer under torchrun, on two CPUs."""
    folder.mkdir()
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", "2"]
    torchrun += ["--standalone", "--local-addr", "127.0.0.1"]
    settings["use_cpu"] = True
    inherited = filter(None, [os.environ.get("PYTHONPATH")])
    environment = QUIET | {"PYTHONPATH": os.pathsep.join([str(ROOT), *inherited])}
    job = spawn([*torchrun, JOB, str(folder), json.dumps(settings)], env=environment)
    assert job.wait(DEADLINE_S) == 0, job.output()


def told(folder: Path, what: str, place: str = "*") -> list[Any]:
    files = sorted(folder.glob(f"{place}.jsonl"))
    lines = [json.loads(line) for file in files for line in file.read_text().splitlines()]
    return [line[what] for line in lines if what in line]


def trained(folder: Path) -> Counter[int]:
    return Counter(sample for step in told(folder, "samples") for sample in step)


def final_weights(folder: Path) -> Any:
    """Return what `save_model` has written, which exactly one process must have done."""
    (file,) = folder.glob("final-*/model.safetensors")
    return importlib.import_module("safetensors.torch").load_file(file)

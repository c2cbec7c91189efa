import os

import pytest

from tests.replica_groups.converted_scripts.jobs import Job
from tests.support.kit.agents import start_agent
from tests.support.ports import reserved_port


@pytest.fixture
def start(spawn, tmp_path, monkeypatch):
    """Start one node whose processes are groups, or a node for each group of several ranks."""

    def start_job(
        *command,
        groups=2,
        ranks=1,
        on_nodes=False,
        grouping="--job-ranks",
        only=None,
        variables=None,
    ):
        nodes, processes = (groups, ranks) if on_nodes or ranks > 1 else (1, groups)
        options = [grouping, f"--nnodes={nodes}", f"--nproc-per-node={processes}"]
        options += ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}"]
        arguments = [*options, *map(str, command)]
        keywords = {"as_typed": True, **(variables or {})}
        return Job(
            [start_agent(spawn, tmp_path, *arguments, **keywords) for _ in range(only or nodes)]
        )

    monkeypatch.chdir(tmp_path)
    with reserved_port() as port:
        yield start_job


@pytest.fixture
def own_environment():
    """Remove the variables that `es.init_process_group()` sets in this process."""
    before = set(os.environ)
    yield
    for name in set(os.environ) - before:
        del os.environ[name]

import pytest

from tests.replica_groups.whole_jobs.jobs import Job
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
        grouping="--replica-groups=auto",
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

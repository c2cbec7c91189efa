"""Starts the nodes of a job with `everstep run --replica-groups auto`."""

import contextlib

from tests.replica_groups.faults_by_line import forked_run
from tests.support.kit.forks import Forked
from tests.support.ports import reserved_port


@contextlib.contextmanager
def started(folder, count, arguments, *, environment=(), sabotage=None):
    """Yield the nodes. They work in `folder`, and all write to its file `log`."""
    environment = {"TMPDIR": str(folder), "OMP_NUM_THREADS": "1", **dict(environment)}
    with contextlib.ExitStack() as stack:
        options = ["--replica-groups=auto"]
        if count > 1:
            endpoint = f"--rdzv-endpoint=127.0.0.1:{stack.enter_context(reserved_port())}"
            options += [f"--nnodes={count}", "--rdzv-backend=c10d", endpoint]
        given = (folder, folder / "log", environment, [*options, *map(str, arguments)], sabotage)
        yield [stack.enter_context(Forked(forked_run.run, *given)) for _ in range(count)]


def exit_codes(nodes, within_s):
    """Return the nodes' exit codes, with None for a node that has not ended."""
    return [node.pipe.recv() if node.pipe.poll(within_s) else None for node in nodes]

"""For each plausible mistake the last line of the log says within 5 s what is wrong, and what to do."""

import contextlib
import functools
import re
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.processes import Spawner
from tests.support.waiting import quickest, wait_until

LIMIT_S = 5.0
DEADLINE_S = 60.0  # on a busy machine, where it is tried again
HAS_NO_BATCH = """
import torch, everstep as es
from tests.support.kit.loop import wrap
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net)
    print("up", flush=True)
    for x in torch.utils.data.DataLoader(torch.ones(5, 4), batch_size=16, drop_last=True):
        model(x).sum().backward()
        optimizer.step()
"""
UP = "import threading\nprint('up', flush=True)\nthreading.Event().wait()"


def _token(folder: Path, name: str) -> str:
    path = folder / name
    path.write_text(f"the token {name}")
    path.chmod(0o600)
    return str(path)


@contextlib.contextmanager
def _no_lighthouse() -> Iterator[int]:
    """The port of some other server."""
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


def _took_s(
    spawn: Spawner, folder: Path, arguments: tuple[str, ...], said: str, *, after: str = ""
) -> float:
    """Until the last line of the log has it. `after`: since the script has printed this."""
    began_at = time.monotonic()
    agent = start_agent(spawn, folder, *arguments, as_typed=True)
    if after:
        agent.expect_line(after)
        began_at = time.monotonic()
    wait_until(
        lambda: said in (stderr_of(agent).strip().splitlines() or [""])[-1], DEADLINE_S, what=said
    )
    took_s = time.monotonic() - began_at
    agent.kill()
    agent.wait()
    return took_s


@pytest.mark.soak
@pytest.mark.timed
def test_a_dataset_that_is_smaller_than_a_batch_is_said(spawn: Spawner, tmp_path: Path) -> None:
    command, said = (
        ("--replica-groups", "1", script(tmp_path, HAS_NO_BATCH)),
        "a dataset that is smaller than a batch",
    )
    assert quickest(lambda: _took_s(spawn, tmp_path, command, said, after="up"), LIMIT_S) < LIMIT_S


@pytest.mark.soak
@pytest.mark.timed
def test_the_last_line_says_what_is_wrong_and_what_to_do(spawn: Spawner, tmp_path: Path) -> None:
    up, token = script(tmp_path, UP), _token(tmp_path, "right")
    fails = script(tmp_path, "import no_such_module", "fails.py")
    has_a_typo = script(tmp_path, "def train(:\n    pass", "typo.py")
    takes_nothing = script(
        tmp_path, "import argparse\nargparse.ArgumentParser().parse_args()", "strict.py"
    )
    ends = script(tmp_path, "print('trained')", "ends.py")
    (tmp_path / "folder").mkdir()
    (tmp_path / "job.yaml").write_text("nproc-per-nod: 2\n")
    elsewhere = (
        "--nnodes",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        "no-such-host.invalid:29400",
    )
    with (
        _no_lighthouse() as port_of_another,
        Lighthouse.in_thread(LighthouseSettings(port=0)) as open_to_all,
        Lighthouse.in_thread(
            LighthouseSettings(port=0, token=Path(token).read_bytes())
        ) as with_token,
    ):
        here, guarded = ("--lighthouse", open_to_all.address), ("--lighthouse", with_token.address)
        port = open_to_all.address.rpartition(":")[2]
        group = (*here, "--rdzv-id", "job", "--replica-group-id", "a", up)
        first = start_agent(spawn, tmp_path, *group, as_typed=True)
        first.expect_line("up")
        mistakes: list[tuple[tuple[str, ...], str]] = [
            (("--nprocs-per-node", "2", up), "did you mean --nproc-per-node?"),
            (("--config", str(tmp_path / "job.yaml"), up), "did you mean nproc_per_node?"),
            (("no_such_script.py",), "correct its path"),
            (("--max-restarts", "3", fails), "No module named 'no_such_module', fails.py:1"),
            (
                ("--no-python", "no-such-program"),
                "no-such-program: [Errno 2] No such file or directory",
            ),
            (("--nproc-per-node", "gpu", up), "give the number of workers"),
            (
                ("--nnodes", "2", "--master-addr", "10.0.0.1", "--node-rank", "0", up),
                "there is no job token: put one",
            ),
            (
                ("--nproc-per-node", "2", "--master-port", port, up),
                "Address already in use; use a different",
            ),
            (
                ("--lighthouse", "127.0.0.1:1", up),
                "start one with `everstep lighthouse`, or correct --lighthouse",
            ),
            ((*guarded, up), "the client has none: give it the file"),
            (
                (*guarded, "--token-file", _token(tmp_path, "wrong"), up),
                "compare EVERSTEP_TOKEN_FILE with",
            ),
            ((*here, "--nnodes", "2", up), "this job needs 2; start it on each"),
            (group, "a separate replica group needs a different --replica-group-id"),
            ((has_a_typo,), "SyntaxError: invalid syntax, typo.py:1"),
            ((takes_nothing, "--lr", "1"), "error: unrecognized arguments: --lr 1"),
            (
                (takes_nothing, "--nproc-per-node", "2"),
                "options of `everstep run` go before the script: --nproc-per",
            ),
            (("package.train",), "use `-m package.train` if it is a module"),
            ((str(tmp_path / "folder"),), "give the path of the script in it"),
            (("--no-python", ends), "make it executable: chmod +x"),
            (
                ("--replica-groups", "2", "--no-step-watch", ends),
                "each has its own model. Convert a DDP script",
            ),
            (("--token-file", token, *elsewhere, up), "Cannot connect to host no-such-host"),
            (
                ("--lighthouse", f"127.0.0.1:{port_of_another}", up),
                "the server there is not a lighthouse (HTTP 501)",
            ),
        ]
        for arguments, said in mistakes:
            took_s = quickest(functools.partial(_took_s, spawn, tmp_path, arguments, said), LIMIT_S)
            assert took_s < LIMIT_S, said
        first.kill()
        first.wait()


REGISTERS_A_NUMBER = """
import everstep as es
es.Manager().register("best", 0.5)
"""


@pytest.mark.soak
def test_a_config_error_has_none_of_our_frames_and_is_not_repeated_at_the_end(
    spawn: Spawner, tmp_path: Path
) -> None:
    path = script(tmp_path, REGISTERS_A_NUMBER)
    agent = start_agent(
        spawn, tmp_path, "--replica-groups=auto", "--no-standby", path, as_typed=True
    )
    assert agent.wait(4 * DEADLINE_S) == 90
    said = stderr_of(agent)
    assert re.findall(r'File "(.*)", line', said) == [str(path)]
    # These are the worker's traceback, the first death, and the last line.
    assert said.count("Keep plain values in a dict") == 3
    assert "Keep plain values in a dict" in said.splitlines()[-1]

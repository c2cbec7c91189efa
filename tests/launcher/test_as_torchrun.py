"""What a script sees under `everstep run` is what it sees under torchrun (whose half of the tests is `soak`)."""

import contextlib
import os
import pty
import random
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.kit.agents import QUIET, ROOT, script, stderr_of
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 120.0
TORCH_S = 200.0  # eight processes import it, on a machine that does other things, too
EVERSTEP = [sys.executable, "-m", "everstep.cli", "run"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]


@pytest.fixture(params=["everstep run", pytest.param("torchrun", marks=pytest.mark.soak)])
def launcher(request: pytest.FixtureRequest) -> list[str]:
    return EVERSTEP if request.param == "everstep run" else TORCHRUN


def run(command: list[str], stdin: int | None = None, text: str | None = None) -> str:
    """What the script prints. `stdin`: a descriptor, else `text` is written there."""
    environment = {name: value for name, value in os.environ.items() if name not in QUIET}
    done = subprocess.run(
        command,
        stdin=stdin,
        input=text,
        env=environment | {"PYTHONPATH": str(ROOT / "src")},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.soak
def test_a_script_reads_the_launchers_standard_input(launcher: list[str], tmp_path: Path) -> None:
    source = script(tmp_path, "print(input(), input())")
    assert run([*launcher, source], text="first\nsecond\n") == "first second\n"


def test_a_script_has_the_terminal_for_a_debugger(launcher: list[str], tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    os.write(ours, b"p 6 * 7\nc\n")
    source = script(
        tmp_path, "import sys\nprint(sys.stdin.isatty())\nbreakpoint()\nprint('continues')"
    )
    try:
        said = run([*launcher, source], stdin=theirs)
    finally:
        os.close(ours)
        os.close(theirs)
    assert said.startswith("True\n")
    # pdb surrounds its prompt with escape sequences.
    assert "42\n" in said
    assert said.endswith("continues\n")


MEETS = """
import os, sys
from torch.distributed import TCPStore
if os.environ["MASTER_PORT"] == sys.argv[1]:
    print(TCPStore("127.0.0.1", int(sys.argv[1]), is_master=False).add("here", 1) > 0)
"""


@pytest.mark.soak
def test_workers_meet_at_the_master_port_that_was_given(
    launcher: list[str], tmp_path: Path, free_port: int
) -> None:
    source = script(tmp_path, MEETS)
    said = run(
        [
            *launcher,
            "--nproc-per-node",
            "2",
            "--master-port",
            str(free_port),
            source,
            str(free_port),
        ]
    )
    assert said == "True\nTrue\n"


@pytest.mark.soak
def test_workers_of_two_nodes_meet_at_the_master_port(
    launcher: list[str], tmp_path: Path, free_port: int
) -> None:
    source, port = script(tmp_path, MEETS), str(free_port)
    command = [*launcher, "--nnodes", "2", "--master-addr", "127.0.0.1", "--master-port", port]
    with ThreadPoolExecutor() as threads:
        said = threads.map(lambda rank: run([*command, "--node-rank", rank, source, port]), "01")
        assert list(said) == ["True\n", "True\n"]


@pytest.fixture
def free_port() -> int:
    """Below those that sockets get which name none, and so is the one that our lighthouse takes beside it."""
    with socket.socket() as sock:
        while True:
            port = random.randrange(30_001, 32_768)
            with contextlib.suppress(OSError):
                sock.bind(("127.0.0.1", port))
                return port


NESTS = """
import os, subprocess, sys
if sys.argv[1:] == ["inner"]:
    rank, size, group = map(os.environ.get, ("RANK", "WORLD_SIZE", "REPLICA_GROUP_ID"))
    sys.stdout.write(f"inner {rank} of {size} {group}\\n")
else:
    command = [*sys.argv[1:], "--standalone", "--nproc-per-node", "2", __file__, "inner"]
    sys.exit(subprocess.run(command).returncode)
"""


@pytest.mark.soak
def test_a_launcher_that_a_worker_starts_is_a_job_of_its_own(
    launcher: list[str], tmp_path: Path
) -> None:
    groups = ["--replica-groups", "1"] if launcher is EVERSTEP else []
    said = run([*launcher, *groups, script(tmp_path, NESTS), *launcher])
    assert sorted(said.splitlines()) == ["inner 0 of 2 None", "inner 1 of 2 None"]


HAS_A_CHILD = """
import os, signal, sys
child = os.fork()
signal.signal(signal.SIGTERM, lambda *_: sys.exit(os.waitpid(child, os.WNOHANG)[0]))  # 0: it still runs
os.write(1, b"up\\n")
while True:
    signal.pause()
"""


def test_a_signal_reaches_the_script_and_not_the_processes_of_its_dataloader(
    launcher: list[str], spawn: Spawner, tmp_path: Path
) -> None:
    """torchrun's reaches those, too."""
    agent = spawn(
        [*launcher[1:], "--standalone", script(tmp_path, HAS_A_CHILD)],
        env={**QUIET, "TMPDIR": str(tmp_path)},
    )
    for _ in range(2):
        agent.expect_line("up")
    agent.kill(signal.SIGTERM)
    assert agent.wait() == (92 if launcher is EVERSTEP else 1)
    wait_until(
        lambda: ("ChildProcessError" in stderr_of(agent)) == (launcher is TORCHRUN), DEADLINE_S
    )
    assert launcher is TORCHRUN or "FAILED" not in stderr_of(agent)


def test_training_outlives_the_terminal_under_nohup(
    launcher: list[str], spawn: Spawner, tmp_path: Path
) -> None:
    """Not under torchrun."""
    proceed = tmp_path / "continues"
    text = "import os, sys, time\nprint('up', flush=True)\nwhile not os.path.exists(sys.argv[1]):\n"
    source = script(tmp_path, text + " time.sleep(0.02)\n")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as `nohup` hands it on
    try:
        arguments = [*launcher[1:], "--standalone", source, str(proceed)]
        agent = spawn(arguments, env={**QUIET, "TMPDIR": str(tmp_path)})
    finally:
        signal.signal(signal.SIGHUP, before)
    agent.expect_line("up")
    agent.kill(signal.SIGHUP)
    if launcher is TORCHRUN:
        assert agent.wait() != 0
        return
    proceed.touch()
    assert agent.wait() == 0


def test_lines_of_two_workers_never_run_into_one(tmp_path: Path) -> None:
    """Each is written in one piece, which such a socket shows."""
    source = script(
        tmp_path, "import sys\nprint('one', 'line')\nprint('another', 'line', file=sys.stderr)"
    )
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        command = [*EVERSTEP, "--no-standby", "--nproc-per-node", "2", source]
        done = subprocess.run(
            command, stdout=theirs.fileno(), stderr=theirs.fileno(), timeout=DEADLINE_S, check=False
        )
        theirs.close()
        written = []
        while piece := ours.recv(4096):
            written.append(piece)
    assert done.returncode == 0
    assert (written.count(b"one line\n"), written.count(b"another line\n")) == (2, 2), written


def test_on_a_terminal_a_line_begins_with_its_group_and_each_group_has_one_thread(
    tmp_path: Path,
) -> None:
    """As each worker of a node has under torchrun."""
    says = "import os\nprint(os.environ['OMP_NUM_THREADS'], 'thread')\nprint('more?', end='')"
    ours, theirs = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
    command = [*EVERSTEP, "--no-standby", "--replica-groups", "2", script(tmp_path, says)]
    done = subprocess.run(command, stdout=theirs, env=environment, timeout=DEADLINE_S, check=False)
    os.close(theirs)
    with open(ours, "rb") as terminal:
        lines = [terminal.readline().decode().strip() for _ in range(4)]
    assert done.returncode == 0
    assert sorted(lines) == [
        f"[group {group}]:{said}" for group in "01" for said in ("1 thread", "more?")
    ]


MEETS_ALL = r"""
import os, signal, sys, time
def tell(*words): os.write(1, f"{rank}: {' '.join(map(str, words))}\n".encode())
rank, restart = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
def end(number, _):
    tell("gets", signal.Signals(number).name)
    sys.exit(0)
for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
    signal.signal(number, end)
tell("has OMP_NUM_THREADS", os.environ.get("OMP_NUM_THREADS"), "restart", restart)
os.environ["OMP_NUM_THREADS"] = "3"
import torch
tell("computes on", torch.get_num_threads(), "of", os.environ["OMP_NUM_THREADS"])
other_waits = f"{sys.argv[1]}/waits{restart}"
if rank == "1" and sys.argv[2].startswith("fails"):
    while not os.path.exists(other_waits):
        time.sleep(0.01)
    print("its last words", file=sys.stderr)
    sys.exit(3)
os.write(2, b"waits\n")
open(other_waits, "w").close()
while True:
    time.sleep(1)
"""


def _said_and_written(
    launcher: list[str], folder: Path, source: str, how: str
) -> tuple[object, ...]:
    """The exit code, what the console shows of the workers, and their logs. `how`: a signal's name, or "fails…"."""
    folder.mkdir()
    logs = folder / "logs"
    # the exit code is 93 then; torchrun's is always 1
    restarts = "1" if how == "fails twice" else "0"
    options = [
        "--nproc-per-node",
        "2",
        "--max-restarts",
        restarts,
        "--tee",
        "3",
        "--log-dir",
        str(logs),
    ]
    environ = {
        name: value for name, value in os.environ.items() if name not in (*QUIET, "OMP_NUM_THREADS")
    }
    process = subprocess.Popen(
        [*launcher, *options, source, str(folder), how],
        env=environ | {"PYTHONPATH": str(ROOT / "src")},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    if not how.startswith("fails"):
        wait_until(
            lambda: sum("waits" in file.read_text() for file in logs.rglob("stderr.log")) == 2,
            TORCH_S,
        )
        process.send_signal(signal.Signals[how])
    out, err = process.communicate(timeout=TORCH_S)
    shown = sorted(line for line in (out + err).splitlines() if line.startswith("[default"))
    files = {
        str(Path(*file.relative_to(logs).parts[1:])): file.read_text()
        for file in logs.rglob("*.log")
    }
    return (process.returncode if how == "fails" else process.returncode != 0), shown, files


@pytest.mark.soak
@pytest.mark.parametrize("how", ["fails", "fails twice", "SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"])
def test_a_script_sees_and_leaves_the_same_as_under_torchrun(tmp_path: Path, how: str) -> None:
    """Threads, variables that it sets before torch, signals, `--tee`, log folders, restarts, exit code of a failure."""
    source = script(tmp_path, MEETS_ALL)
    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(
            lambda launcher: _said_and_written(launcher, tmp_path / launcher[-1], source, how),
            (EVERSTEP, TORCHRUN),
        )
    assert ours == theirs

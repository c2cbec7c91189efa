"""An agent and its workers as real processes: every way in which a worker, or the agent itself, can end."""

import contextlib
import fcntl
import json
import os
import re
import resource
import signal
import struct
import subprocess
import sys
import termios
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from everstep.core.events import EventKind
from everstep.core.rendezvous.node_messages import NodeHealth, NodeSpec
from everstep.launcher.config.automatic_groups import groups_of_workers
from everstep.launcher.workers.worker_logs import WorkerLogs
from everstep.lighthouse.app import Lighthouse
from everstep.link.node import NodeClient
from everstep.link.subscribe import subscribe_events
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from tests.launcher.config.typed import settings
from tests.lighthouse.server import get
from tests.support import proc
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.ports import reserved_port
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

PLAIN = ("--standalone", "--no-standby")
EXIT_S = 5.0  # milliseconds on an idle machine
TORCH_S = 60.0  # to import it, on a machine that does other things, too

ENDS_IN_EVERY_WAY = """
import atexit, ctypes, os, signal, sys, threading
restart = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
print("begins", restart, flush=True)
def interrupt(thread):
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(ValueError))
signal.signal(signal.SIGINT, signal.default_int_handler)  # whatever the test's runner has made of it
match restart:
    case 0: os.kill(os.getpid(), signal.SIGSEGV)
    case 1: os.abort()
    case 2: sys.exit(7)
    case 3: raise ValueError("of the user's")
    case 4: os.kill(os.getpid(), signal.SIGKILL)
    case 5: os.kill(os.getpid(), signal.SIGTERM)
    case 6: os.kill(os.getpid(), signal.SIGINT)
    case 7: atexit.register(os._exit, 8); sys.exit(0)
    case 8:
        threading.Thread(target=interrupt, args=(threading.get_ident(),)).start()
        while True: pass
print("done", flush=True)
"""


@pytest.mark.cold
def test_whatever_a_worker_dies_of_it_starts_again_and_is_reported(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--max-restarts", "9", script(tmp_path, ENDS_IN_EVERY_WAY)
    )
    agent.expect_line("done")
    assert agent.wait() == 0
    said = [line for line in stderr_of(agent).splitlines() if line.startswith("a worker died")]
    codes_and_signals = (
        "signal 11 (SIGSEGV)",
        "signal 6 (SIGABRT)",
        "exit code 7",
        "ValueError: of the user's",
    )
    others = (
        "signal 9 (SIGKILL)",
        "signal 15 (SIGTERM)",
        "signal 2 (SIGINT)",
        "exit code 8",
        "ValueError, script.py",
    )
    causes = (*codes_and_signals, *others)
    assert len(said) == len(causes)
    assert all(cause in line for cause, line in zip(causes, said, strict=True)), said


FAILS = """
import json, os, sys, time
rank = int(os.environ["RANK"])
if rank == 1:
    stack = {"py_callstack": "Traceback\\nValueError: the root cause", "timestamp": str(int(time.time()))}
    with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
        json.dump({"message": {"message": "ValueError: the root cause", "extraInfo": stack}}, file)
    sys.exit(3)
time.sleep(60)
"""


def test_the_table_at_the_end_names_the_root_cause(spawn: Spawner, tmp_path: Path) -> None:
    handed_on = tmp_path / "error.json"
    agent = start_agent(
        spawn,
        tmp_path,
        *PLAIN,
        "--nproc-per-node",
        "2",
        script(tmp_path, FAILS),
        TORCHELASTIC_ERROR_FILE=str(handed_on),
    )
    assert agent.wait() == 1
    others, _, cause = stderr_of(agent).partition("Root Cause (first observed failure):")
    assert "script.py FAILED" in others
    assert "exitcode  : -15" in others
    assert "rank      : 1 (local_rank: 1)" in cause
    assert "exitcode  : 3 (pid: " in cause
    assert "ValueError: the root cause" in cause
    assert json.loads(handed_on.read_text())["message"]["message"] == "ValueError: the root cause"


@pytest.mark.parametrize("code", [93, 90])
def test_a_worker_that_asks_not_to_be_started_again_is_not(
    spawn: Spawner, tmp_path: Path, code: int
) -> None:
    agent = start_agent(
        spawn,
        tmp_path,
        *PLAIN,
        "--max-restarts",
        "5",
        script(tmp_path, f"import sys; print('x'); sys.exit({code})"),
    )
    assert agent.wait() == code
    assert agent.stdout_path.read_text() == "x\n"


@pytest.mark.soak
def test_a_program_that_does_not_exist_is_a_failure_that_says_so(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(spawn, tmp_path, "--standalone", "--no-python", "/does/not/exist")
    assert agent.wait() == 1
    assert "/does/not/exist" in stderr_of(agent)


WITH_CHILD = r"""
import os, signal, sys, time
child = os.fork()
if child == 0:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    time.sleep(60)
    os._exit(0)
os.write(1, f"runs {os.environ['TORCHELASTIC_RESTART_COUNT']} {os.getpid()} {child}\n".encode())
if os.environ["TORCHELASTIC_RESTART_COUNT"] == sys.argv[1]:
    print("end", flush=True)
    time.sleep(60)
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.soak
def test_the_children_of_a_dead_worker_end_with_it(spawn: Spawner, tmp_path: Path) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--max-restarts", "1", script(tmp_path, WITH_CHILD), "1"
    )
    child = int(agent.expect_line("runs 0").split()[3])
    agent.expect_line("runs 1")
    wait_until(lambda: not proc.is_alive(child), EXIT_S, what="the killed child has ended")
    agent.expect_line("end")
    agent.kill(signal.SIGTERM)
    assert agent.wait() == 92


@pytest.mark.cold
def test_an_agent_that_is_killed_takes_its_workers_and_their_children_with_it(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--nproc-per-node", "2", script(tmp_path, WITH_CHILD), "0"
    )
    lines = [agent.expect_line("runs 0") for _ in range(2)]
    processes = [proc.stat_of(int(pid)) for line in lines for pid in line.split()[2:]]
    agent.kill(signal.SIGKILL)
    wait_until(lambda: not any(map(proc.is_same_alive, processes)), EXIT_S, what="all have ended")
    agent.wait()


DRAINS = """
import os, signal, sys, time
def drain(number, _):
    print("told", number, flush=True)
    if sys.argv[1] == "obeys":
        sys.exit(0)
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, drain)
print("ready", flush=True)
# If a signal arrives during that print, Python runs its handler only after the next sleep.
while True:
    time.sleep(0.05)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_drains_the_node(spawn: Spawner, tmp_path: Path, number: int) -> None:
    agent = start_agent(spawn, tmp_path, *PLAIN, script(tmp_path, DRAINS), "obeys")
    agent.expect_line("ready")
    agent.kill(number)
    agent.expect_line(f"told {number}")
    assert agent.wait() == 92


def test_a_second_signal_kills_workers_that_do_not_obey(spawn: Spawner, tmp_path: Path) -> None:
    agent = start_agent(spawn, tmp_path, *PLAIN, script(tmp_path, DRAINS), "ignores")
    agent.expect_line("ready")
    agent.kill(signal.SIGTERM)
    agent.expect_line("told")
    agent.kill(signal.SIGTERM)
    assert agent.wait() == 128 + signal.SIGTERM


@pytest.mark.soak
def test_workers_that_do_not_obey_are_killed_after_the_shutdown_timeout(
    spawn: Spawner, tmp_path: Path
) -> None:
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--shutdown-timeout", "1", script(tmp_path, DRAINS), "ignores"
    )
    agent.expect_line("ready")
    agent.kill(signal.SIGTERM)
    assert agent.wait() == 92


WRITES_MUCH = """
import sys
for number in range(300):
    print("x" * 1000)
    print("e" * 1000, file=sys.stderr)
print("all written", flush=True)
"""


def test_a_full_disk_under_the_log_directory_does_not_stop_training(
    tmp_path: Path, spawn: Spawner
) -> None:
    arguments = [*PLAIN, "--log-dir", str(tmp_path / "logs"), "--redirects", "2", "--tee", "1"]
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    # What a write meets on a full disk, for this process's children only.
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        agent = start_agent(spawn, tmp_path, *arguments, script(tmp_path, WRITES_MUCH))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    agent.expect_line("[default0]:all written")
    assert agent.wait() == 0
    assert stderr_of(agent).count("log file no longer written, training continues") == 2


TALKS = r"""
import os, sys
os.write(1, f"out {os.environ['RANK']}\n".encode())
os.write(2, f"err {os.environ['RANK']}\n".encode())
sys.stdout.write("no newline")
"""


def test_with_tee_a_line_names_its_group_and_worker(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    logs = WorkerLogs(settings("--replica-groups 2 --tee 1 x.py"), tmp_path, "1", 0, 0)
    stdout = logs.files(0).stdout
    assert stdout is not None
    os.write(stdout, b"hello\n")
    logs.finish()
    for thread in threading.enumerate():
        if thread.name == "everstep-logs":
            thread.join(TORCH_S)
    assert capfd.readouterr().out == "[group 1, default0]:hello\n"


def test_the_options_for_output_mean_the_local_rank_that_an_automatic_group_sees(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    world = settings(
        "--replica-groups auto --nproc-per-node 4 --tee 1:1,2:1 --redirects 3:1 "
        "--local-ranks-filter 1 --log-line-prefix-template ${local_rank}/${rank}: x.py"
    )
    shown = []
    for group in "0123":
        logs = WorkerLogs(groups_of_workers(world), tmp_path, group, 0, 0)
        files = logs.files(0)
        if files.is_shown:
            shown.append(group)
        if files.stdout is not None:
            os.write(files.stdout, b"hello\n")
        logs.finish()
        for stream in files.streams:
            stream.join(TORCH_S)
    assert shown == ["1"]
    assert capfd.readouterr().out == "1/0:hello\n"
    found = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.log")}
    assert found == {f"group_{rank}/attempt_0/{rank}/stdout.log" for rank in "123"}


def test_streams_go_where_redirects_and_tee_say(spawn: Spawner, tmp_path: Path) -> None:
    logs = tmp_path / "logs"
    agent = start_agent(
        spawn, tmp_path, *PLAIN, "--nproc-per-node", "3", "--rdzv-id", "job", "--log-dir", str(logs),
        "--redirects", "0:3,1:2", "--tee", "1:1", "--role", "trainer", script(tmp_path, TALKS),
    )  # fmt: skip
    assert agent.wait() == 0
    (run,) = logs.iterdir()
    assert run.name.startswith("job_")
    found = {str(path.relative_to(run)): path.read_text() for path in run.rglob("*.log")}
    assert found == {
        "attempt_0/0/stdout.log": "out 0\nno newline",
        "attempt_0/0/stderr.log": "err 0\n",
        "attempt_0/1/stdout.log": "out 1\nno newline",
        "attempt_0/1/stderr.log": "err 1\n",
    }
    shown = agent.stdout_path.read_text()
    assert "[trainer1]:out 1\n" in shown
    assert "[trainer1]:no newline\n" in shown
    assert "out 0" not in shown
    assert "out 2" in shown
    assert "err 2" in stderr_of(agent)
    assert "err 0" not in stderr_of(agent)


WAITS = "import os, time; print('runs', os.environ['REPLICA_GROUP_ID'], os.getpid(), flush=True); time.sleep(60)"


@pytest.mark.soak
def test_a_second_agent_with_the_same_node_id_is_refused(spawn: Spawner, tmp_path: Path) -> None:
    source = script(tmp_path, WAITS)
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        arguments = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job", "--nnodes", "1:2",
                     "--rdzv-conf", "node_id=same,last_call_timeout=0", source)  # fmt: skip
        first = start_agent(spawn, tmp_path, *arguments, REPLICA_GROUP_ID="0")
        first.expect_line("runs")
        second = start_agent(spawn, tmp_path, *arguments, REPLICA_GROUP_ID="0")
        assert second.wait() == 90
        assert "node id same belongs to another live process" in stderr_of(second)
        first.kill(signal.SIGTERM)
        assert first.wait() == 92


LEAVES_AND_STAYS = r"""
import os, signal, sys, time
group, restart = os.environ["REPLICA_GROUP_ID"], os.environ["TORCHELASTIC_RESTART_COUNT"]
os.write(1, f"runs {group} {restart} {os.environ['WORLD_SIZE']}\n".encode())
if group == "1" and restart == "0":
    os.kill(os.getpid(), signal.SIGKILL)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
time.sleep(60)
"""


def test_only_the_replica_group_that_failed_starts_again_and_operators_read_what_the_others_write(
    spawn: Spawner, tmp_path: Path
) -> None:
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        where = [
            "--no-standby",
            "--lighthouse",
            lighthouse.url,
            "--rdzv-id",
            "job",
            "--node-rank",
            "0",
        ]
        groups = ["--replica-groups", "3", "--max-restarts", "1"]
        agent = start_agent(spawn, tmp_path, *where, *groups, script(tmp_path, LEAVES_AND_STAYS))
        started = sorted(agent.expect_line("runs") for _ in range(4))
        assert started == ["runs 0 0 1", "runs 1 0 1", "runs 1 1 1", "runs 2 0 1"]
        code, text = get(f"{lighthouse.url}/api/v1/log?job=job&group=2&now=1")
        assert code == 200
        assert text.startswith("== rank 0 of group 2 on ")
        assert f"{agent.stderr_path}:\n" in text  # that is where this agent and its workers write
        assert get(f"{lighthouse.url}/api/v1/log?job=job&group=/etc/passwd&now=1")[0] == 404
        agent.kill(signal.SIGTERM)
        assert agent.wait() == 92


ON_A_TERMINAL = r"""
import os, signal, sys, time
def end(*_):
    os.write(2, b"the driver gave up\n")
    os.kill(os.getpid(), signal.SIGSEGV)
signal.signal(signal.SIGUSR1, end)
print("width", os.get_terminal_size().columns, [os.isatty(number) for number in (1, 2)])
for part in 1, 2:
    print(f"\r{part} of 2", end="", file=sys.stderr)
print("\n\x1b[1mwaits\x1b[0m", os.getpid(), flush=True)
while True:
    time.sleep(0.05)
"""


def test_the_end_of_what_a_worker_wrote_to_a_terminal_is_kept(tmp_path: Path) -> None:
    ours, theirs = os.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 101, 0, 0))
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse,
        open(ours, "rb") as terminal,
    ):
        where = [
            "--no-standby",
            "--lighthouse",
            lighthouse.url,
            "--rdzv-id",
            "job",
            "--max-restarts",
            "0",
        ]
        command = [
            sys.executable,
            "-m",
            "everstep.cli",
            "run",
            *where,
            script(tmp_path, ON_A_TERMINAL),
        ]
        with subprocess.Popen(command, stdout=theirs, stderr=theirs) as agent:
            os.close(theirs)
            shown = b""
            while not (found := re.search(rb"waits\x1b\[0m (\d+)\r\n", shown)):
                shown += terminal.read1()
            wanted = f"the console:\nwidth 101 [True, True]\n2 of 2\nwaits {int(found[1])}"
            wait_until(
                lambda: get(f"{lighthouse.url}/api/v1/log?job=job&group=&now=1")[1].endswith(wanted)
            )
            os.kill(int(found[1]), signal.SIGUSR1)
            with contextlib.suppress(OSError):  # nobody has the other end
                while terminal.read1():
                    pass
            assert agent.wait(TORCH_S) == 1
        assert "\nthe driver gave up" in get(f"{lighthouse.url}/api/v1/log?job=job&group=")[1]


NODE = """
import os, sys, time
print("node", os.environ["GROUP_RANK"], "of", os.environ["GROUP_WORLD_SIZE"], "restart",
      os.environ["TORCHELASTIC_RESTART_COUNT"], "ranks", os.environ["RANK"], os.environ["WORLD_SIZE"], flush=True)
sys.stdin.close()
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
if sys.argv[2:] == ["fails"]:
    sys.exit(9)
"""


def test_two_agents_meet_lose_one_and_end_together(spawn: Spawner, tmp_path: Path) -> None:
    source, end = script(tmp_path, NODE), tmp_path / "end"
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job", "--nnodes", "1:2",
                  "--nproc-per-node", "1", "--rdzv-conf", "last_call_timeout=60")  # fmt: skip
        first = start_agent(spawn, tmp_path, *common, source, str(end))
        second = start_agent(spawn, tmp_path, *common, source, str(end))
        assert {first.expect_line("node"), second.expect_line("node")} == {
            "node 0 of 2 restart 0 ranks 0 2",
            "node 1 of 2 restart 0 ranks 1 2",
        }
        second.kill(signal.SIGKILL)
        assert first.expect_line("node") == "node 0 of 1 restart 0 ranks 0 1"
        second.wait()
        third = start_agent(spawn, tmp_path, *common, source, str(end))
        assert first.expect_line("node") == "node 0 of 2 restart 0 ranks 0 2"
        third.expect_line("node 1 of 2")
        end.touch()
        assert first.wait() == 0
        assert third.wait() == 0


@pytest.mark.soak
def test_a_node_that_stops_restarting_ends_the_others_with_its_code(
    spawn: Spawner, tmp_path: Path
) -> None:
    source, end, never = script(tmp_path, NODE), tmp_path / "end", tmp_path / "never"
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--rdzv-id",
            "job",
            "--nnodes",
            "2",
        )
        first = start_agent(spawn, tmp_path, *common, source, str(never))
        second = start_agent(spawn, tmp_path, *common, source, str(end), "fails")
        first.expect_line("node")
        second.expect_line("node")
        end.touch()
        assert second.wait() == 1
        assert first.wait() == 1
        assert "exit code 9" in stderr_of(first)


def test_a_spare_node_goes_to_the_replica_group_that_lacks_one(
    spawn: Spawner, tmp_path: Path
) -> None:
    """Group 1 needs two nodes and has one. Group 0 has two, and this spare."""
    source = script(
        tmp_path, "import os; print('group', os.environ['REPLICA_GROUP_ID'], os.environ['RANK'])"
    )
    settings = LighthouseSettings(port=0, node_timeout_s=1.0)
    with (
        Lighthouse.in_thread(settings) as lighthouse,
        ThreadPoolExecutor() as threads,
        ExitStack() as stack,
    ):
        target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="job", role="node"))
        clients = {}
        for node, group in (("a", "0"), ("b", "0"), ("c", "1")):
            spec = NodeSpec(node_id=node, nonce=node, min_nodes=2, max_nodes=2)
            clients[node] = stack.enter_context(NodeClient(target, group, spec))
            threads.submit(clients[node].next_round, lambda: "127.0.0.1:1")
        agent = start_agent(
            spawn, tmp_path, "--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job", "--nnodes", "2",
            "--replica-groups", "1", "--num-replica-groups", "2", "--node-rank", "4",
            "--rdzv-conf", "last_call_timeout=0.1,node_id=d", source,
        )  # fmt: skip
        assert agent.expect_line("group") == "group 1 1"
        clients["c"].report_health(NodeHealth.FINISHED)
        assert agent.wait() == 0


NAMES_ITS_GROUP = """
import os, sys, time
print("group", os.environ["REPLICA_GROUP_ID"], flush=True)
sys.stdin.close()
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
"""


@pytest.mark.soak
def test_a_spare_node_takes_the_place_of_one_whose_groups_lie_within_it(
    spawn: Spawner, tmp_path: Path
) -> None:
    source, end = script(tmp_path, NAMES_ITS_GROUP), tmp_path / "end"
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job", "--replica-groups", "2",
                  "--num-replica-groups", "4", "--rdzv-conf", "last_call_timeout=0.1", "--node-rank")  # fmt: skip
        first, second = (
            start_agent(spawn, tmp_path, *common, rank, source, str(end)) for rank in "01"
        )
        assert {first.expect_line("group") for _ in range(2)} == {"group 0", "group 1"}
        assert {second.expect_line("group") for _ in range(2)} == {"group 2", "group 3"}
        spare = start_agent(spawn, tmp_path, *common, "2", source, str(end))
        second.kill()
        second.wait()
        assert {spare.expect_line("group") for _ in range(2)} == {"group 2", "group 3"}
        end.touch()
        assert (first.wait(), spare.wait()) == (0, 0)


@pytest.mark.soak
def test_a_spare_that_was_never_needed_is_told_nothing_about_a_training(
    spawn: Spawner, tmp_path: Path
) -> None:
    source, end = script(tmp_path, NODE), tmp_path / "end"
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        common = (
            "--no-standby",
            "--lighthouse",
            lighthouse.address,
            "--rdzv-id",
            "job",
            "--replica-group-id",
            "0",
            "--no-step-watch",
        )
        first = start_agent(spawn, tmp_path, *common, source, str(end))
        first.expect_line("node")
        spare = start_agent(spawn, tmp_path, *common, source, str(end))
        wait_until(lambda: "this one is its spare" in stderr_of(spare), TORCH_S)
        end.touch()
        assert (first.wait(), spare.wait()) == (0, 0)
    assert "each has its own model" in stderr_of(first)
    assert "each has its own model" not in stderr_of(spare)


def test_agent_and_workers_continue_without_the_lighthouse(spawn: Spawner, tmp_path: Path) -> None:
    source, end = script(tmp_path, NODE), tmp_path / "end"
    with reserved_port() as port:
        with Lighthouse.in_thread(LighthouseSettings(port=port)) as lighthouse:
            agent = start_agent(
                spawn, tmp_path, "--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job",
                "--max-restarts", "1", source, str(end), "fails",
            )  # fmt: skip
            agent.expect_line("node 0 of 1 restart 0")
        assert agent.is_alive()
        end.touch()  # the worker fails while there is no lighthouse
        with Lighthouse.in_thread(LighthouseSettings(port=port)):
            agent.expect_line("node 0 of 1 restart 1")
            assert agent.wait() == 93


@pytest.mark.soak
def test_a_port_that_is_taken_is_said_at_once(spawn: Spawner, tmp_path: Path) -> None:
    """The script's, and the lighthouse's."""
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        scripts = (
            "--master-addr",
            "127.0.0.1",
            "--master-port",
            lighthouse.address.rpartition(":")[2],
        )
        lighthouses = (
            "--rdzv-backend",
            "c10d",
            "--rdzv-endpoint",
            lighthouse.address,
            "--rdzv-conf",
            "is_host=1",
        )
        common = ("--no-standby", "--nnodes", "2", "--node-rank", "0")
        for where in (scripts, lighthouses):
            agent = start_agent(spawn, tmp_path, *common, *where, script(tmp_path, "pass"))
            assert agent.wait() == 90
            assert "in use" in stderr_of(agent)
            assert "use a different --master-port" in stderr_of(agent)


FAILS_TOGETHER = """
import os, sys, time
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
print("up", restart, "of", os.environ["WORLD_SIZE"], flush=True)
while not os.path.exists(sys.argv[1] + restart):
    time.sleep(0.01)
sys.exit(9 if restart == "0" else 0)
"""


@pytest.mark.soak
def test_when_all_workers_fail_at_once_or_a_node_comes_one_new_round_is_formed(
    spawn: Spawner, tmp_path: Path
) -> None:
    source, go = script(tmp_path, FAILS_TOGETHER), tmp_path / "go"
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse,
        subscribe_events(lighthouse=lighthouse.address, job_id="job") as events,
    ):
        common = ("--no-standby", "--lighthouse", lighthouse.address, "--rdzv-id", "job", "--nnodes", "2:3",
                  "--nproc-per-node", "4", "--max-restarts", "3", source, str(go))  # fmt: skip
        agents = [start_agent(spawn, tmp_path, *common) for _ in range(2)]
        for agent in agents * 4:
            agent.expect_line("up 0")
        (tmp_path / "go0").touch()
        for agent in agents * 4:
            agent.expect_line("up 1")
        agents.append(start_agent(spawn, tmp_path, *common))
        for agent in agents * 4:
            agent.expect_line("up 1 of 12")
        (tmp_path / "go1").touch()
        assert [agent.wait() for agent in agents] == [0, 0, 0]
        rounds = 0
        while (event := events.next(EXIT_S * 10)).kind is not EventKind.RENDEZVOUS_CLOSED:
            rounds += event.kind is EventKind.RENDEZVOUS_COMPLETED
        assert rounds == 3

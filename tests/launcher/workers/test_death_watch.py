"""Every end of a worker is seen at once, with its cause, and nothing of the worker is left."""

import contextlib
import os
import signal
import time
from pathlib import Path

import pytest

from everstep.launcher.config.settings import RunAs
from everstep.launcher.workers.death_watch import ExitStatus, is_dying
from everstep.launcher.workers.starter import Starter
from everstep.monitor.life_mutex import wait_for_release
from everstep.monitor.page import W_PID, W_RECORDER_FILE, W_SIGNALLED
from everstep.monitor.reader import Monitor, MonitorSettings
from tests.launcher.workers.workers import DEADLINE_S, Scripts, Worker, nothing_left
from tests.support import proc
from tests.support.waiting import quickest, wait_until

EXIT_S = 5.0  # milliseconds on an idle machine
TOLD_S = 0.04  # less than it takes to free a gigabyte
HOLDS_MEMORY = """
import signal, sys
memory = bytearray(int(sys.argv[1]))
memory[:: 4096] = bytes([1]) * (len(memory) // 4096)
print("up")
signal.pause()
"""
FORKS = """
import os, signal, subprocess
def say(pid):
    os.write(1, b"%d\\n" % pid)
if os.fork() == 0:
    if os.fork() == 0:
        say(os.getpid())
        signal.pause()
    say(os.getpid())
    signal.pause()
say(subprocess.Popen(["sleep", "1000"]).pid)
subprocess.Popen(["sh", "-c", "sleep 1000 & echo $!; wait"])
signal.pause()
"""


@contextlib.contextmanager
def new_page():
    """Yield the variables that lead a worker to a page, and that page."""
    with Monitor(MonitorSettings()) as monitor:
        variables = monitor.environment(0)
        _, page = monitor.page_of(0)
        yield variables, page


@contextlib.contextmanager
def monitored(starter, scripts, text, *args):
    with (
        new_page() as (variables, page),
        Worker(starter, scripts.script(text, *args, **variables), page) as worker,
    ):
        yield worker


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGUSR1], ids=["kill", "clean exit"])
def test_the_mutex_outlasts_children_and_threads_and_is_released_at_the_end(
    starter, scripts, number
):
    text = """
import os, signal, sys, threading
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
if os.fork() == 0:
    sys.exit()
os.wait()
thread = threading.Thread(target=os.system, args=["true"])
thread.start()
thread.join()
print("up")
signal.sigwait([signal.SIGUSR1])
"""
    with (
        new_page() as (variables, page),
        Worker(starter, scripts.script(text, **variables)) as worker,
    ):
        assert worker.read_line() == "up"
        assert not wait_for_release(page, 0)
        os.kill(worker.pid, number)
        assert wait_for_release(page, DEADLINE_S)
        assert worker.wait().is_clean == (number == signal.SIGUSR1)


def test_the_first_heartbeat_leaves_the_mutex_and_the_agents_words_alone(starter, scripts):
    text = "import signal, everstep as es; es.heartbeat(); print('up'); signal.pause()"
    with new_page() as (variables, page):
        page[W_RECORDER_FILE] = 7
        page[W_SIGNALLED] = 1
        with Worker(starter, scripts.script(text, **variables)) as worker:
            assert worker.read_line() == "up"
            assert page[W_PID] == worker.pid
            assert not wait_for_release(page, 0)
            assert (page[W_RECORDER_FILE], page[W_SIGNALLED]) == (7, 1)
            os.kill(worker.pid, signal.SIGKILL)
            assert wait_for_release(page, DEADLINE_S)
            assert worker.wait() == ExitStatus(signal=signal.SIGKILL)


def test_a_program_that_takes_no_mutex_lives_until_it_is_killed(starter, scripts):
    with new_page() as (variables, page):
        launch = scripts.launch(RunAs.COMMAND, "sh", "-c", "echo up; sleep 1000", **variables)
        with Worker(starter, launch, page) as worker:
            assert worker.read_line() == "up"
            assert worker.deaths.empty()
            os.kill(worker.pid, signal.SIGKILL)
            assert worker.wait() == ExitStatus(signal=signal.SIGKILL)


def test_an_agent_without_free_descriptors_takes_nobody_for_dead(starter, scripts):
    text = """
import os, resource
from everstep.launcher.workers.death_watch import is_dying
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
print(is_dying(os.getpid()))
"""
    with Worker(starter, scripts.script(text)) as agent:
        assert agent.read_line() == "False"


def test_an_agent_without_free_descriptors_reports_a_death_and_reaps_the_worker(starter, scripts):
    text = f"""
import queue, resource, subprocess
from everstep.launcher.workers.death_watch import WatchedProcess, is_dying
child = subprocess.Popen(["sleep", "60"], start_new_session=True)
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
told = queue.Queue()
worker = WatchedProcess(child.pid, 0.0)
worker.watch(told.put, told.put)
was_dying = is_dying(child.pid)
worker.signal(9)
_, status = (told.get(timeout={EXIT_S}) for _ in range(2))
print(was_dying, status.signal)
"""
    with Worker(starter, scripts.script(text)) as agent:
        assert agent.read_line() == "False 9"


@pytest.mark.soak
@pytest.mark.timed
def test_a_death_is_told_before_the_memory_is_freed(starter: Starter, scripts: Scripts) -> None:
    _check_death_with_memory(starter, scripts, 1 << 30)


@pytest.mark.soak
@pytest.mark.timed
def test_a_death_is_told_before_4_gb_are_freed(starter: Starter, scripts: Scripts) -> None:
    _check_death_with_memory(starter, scripts, 4 << 30)


def _check_death_with_memory(starter: Starter, scripts: Scripts, size: int) -> None:
    def took_s() -> float:
        with monitored(starter, scripts, HOLDS_MEMORY, str(size)) as worker:
            assert worker.read_line() == "up"
            killed_at = time.monotonic()
            os.kill(worker.pid, signal.SIGKILL)
            told_at = worker.deaths.get(timeout=EXIT_S)
            assert worker.wait().signal == signal.SIGKILL
            assert worker.deaths.empty()
            return told_at - killed_at

    assert quickest(took_s, TOLD_S) < TOLD_S


def test_what_a_worker_started_ends_with_it(starter: Starter, scripts: Scripts) -> None:
    with nothing_left():
        with Worker(starter, scripts.script(FORKS)) as worker:
            children = [int(worker.read_line()) for _ in range(4)]
            assert all(proc.is_alive(pid) for pid in children)
            os.kill(worker.pid, signal.SIGKILL)
            wait_until(lambda: not any(map(proc.is_alive, children)), EXIT_S)
            worker.wait()
        wait_until(
            lambda: not any(proc.stat_of(pid) for pid in children), what="zombies are reaped"
        )


def test_shared_memory_of_a_killed_worker_is_removed(starter: Starter, scripts: Scripts) -> None:
    text = """
import signal
from multiprocessing import shared_memory
memory = shared_memory.SharedMemory(create=True, size=4096)
print(memory.name)
signal.pause()
"""
    with Worker(starter, scripts.script(text)) as worker:
        file = Path("/dev/shm") / worker.read_line()
        assert file.exists()
        os.kill(worker.pid, signal.SIGKILL)
        worker.wait()
        wait_until(lambda: not file.exists(), what="the resource tracker has lived to remove it")


@pytest.mark.parametrize("call", ["run", "start"], ids=["main thread", "other thread"])
def test_an_exec_is_no_death(starter: Starter, scripts: Scripts, call: str) -> None:
    text = f"""
import os, threading
print("up")
command = ["sh", "-c", "echo sh; read x < fifo; exit 6"]
threading.Thread(target=os.execvp, args=("sh", command)).{call}()
"""
    os.mkfifo(scripts.folder / "fifo")
    with monitored(starter, scripts, text) as worker:
        assert [worker.read_line(), worker.read_line()] == ["up", "sh"]
        assert worker.deaths.empty()
        with open(scripts.folder / "fifo", "w"):
            pass
        assert worker.wait() == ExitStatus(code=6)


def test_the_end_of_the_main_thread_alone_is_no_death(starter: Starter, scripts: Scripts) -> None:
    text = """
import ctypes, os, threading
def other():
    while open("/proc/self/stat").read().rpartition(")")[2].split()[0] != "Z":
        pass
    print("the leader is a zombie")
    open("fifo").read()
    os._exit(8)
threading.Thread(target=other, daemon=True).start()
ctypes.CDLL(None).syscall(60 if os.uname().machine == "x86_64" else 93, 0)
"""
    os.mkfifo(scripts.folder / "fifo")
    with monitored(starter, scripts, text) as worker:
        assert worker.read_line() == "the leader is a zombie"
        assert not is_dying(worker.pid)
        assert worker.deaths.empty()
        with open(scripts.folder / "fifo", "w"):
            pass
        assert worker.wait() == ExitStatus(code=8)


@pytest.mark.parametrize(
    ("end", "status"),
    [
        ("import ctypes\nctypes.string_at(0)", ExitStatus(signal=signal.SIGSEGV)),
        pytest.param(
            "import os\nos.abort()",
            ExitStatus(signal=signal.SIGABRT),
            marks=pytest.mark.soak(release=True),
        ),
        ("import os\nos.kill(os.getpid(), 9)", ExitStatus(signal=signal.SIGKILL)),
        ("import sys\nsys.exit(5)", ExitStatus(code=5)),
        pytest.param("1 / 0", ExitStatus(code=1), marks=pytest.mark.soak(release=True)),
    ],
    ids=["segfault", "abort", "kill", "exit", "exception"],
)
def test_every_end_is_told_once_and_then_with_its_status(
    end: str, status: ExitStatus, starter: Starter, scripts: Scripts
) -> None:
    with monitored(starter, scripts, end) as worker:
        assert worker.wait() == status
        worker.deaths.get(timeout=EXIT_S)
        assert worker.deaths.empty()
        assert worker.exits.empty()


def test_a_stopped_worker_is_in_state_t(starter: Starter, scripts: Scripts) -> None:
    with Worker(starter, scripts.launch(RunAs.COMMAND, "sleep", "1000")) as worker:
        worker.process.signal_group(signal.SIGSTOP)
        wait_until(lambda: worker.process.state() == "T")
        worker.process.signal_group(signal.SIGKILL)
        assert worker.wait() == ExitStatus(signal=signal.SIGKILL)

"""Standbys: who gets one, what becomes of them, and that nothing is left of anything that was started."""

import contextlib
import os
import resource
import signal
import threading
import time
from pathlib import Path

import pytest

from everstep.launcher.config.settings import RunAs
from everstep.launcher.workers.interpreter import WorkerNotStarted
from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from everstep.launcher.workers.store_host import StoreHost
from tests.launcher.workers.workers import DEADLINE_S, Scripts, Worker, environment, nothing_left
from tests.support import proc
from tests.support.ports import reserved_port
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cold

AGENT_EXIT_S = 5.0  # milliseconds on an idle machine
UP = "import signal\nprint('up')\nsignal.pause()"
LOADER = """
import os, signal, threading, multiprocessing
def child():
    os.write(1, b"%d\\n" % os.getpid())
    signal.pause()
processes = [multiprocessing.get_context("fork").Process(target=child) for _ in range(2)]
for process in processes:
    process.start()
signal.pause()
"""
# As torch does, it reads a variable while it is imported.
A_LIGHT_TORCH = (
    "import os\nfrom torch import version\nthreads = os.environ.get('OMP_NUM_THREADS')\n"
)
USES_TORCH = """
import importlib.util, os, sys
was_loaded = "torch" in sys.modules
importlib.util.find_spec("torch")
os.environ.update({changes})
import torch
print(was_loaded, torch.threads)
{end}
"""


@pytest.fixture
def with_torch(scripts: Scripts) -> Scripts:
    """The scripts' folder has a module of that name which loads at once."""
    (scripts.folder / "torch").mkdir()
    (scripts.folder / "torch" / "__init__.py").write_text(A_LIGHT_TORCH)
    (scripts.folder / "torch" / "version.py").write_text("")
    return scripts


def standbys(folder: Path, count: int = 1) -> Standbys:
    return Standbys(count=count, search_path=str(folder), after_s=0.0)


def test_the_second_start_of_a_script_that_imports_torch_finds_it_loaded(
    with_torch: Scripts,
) -> None:
    """The first does not: until then nobody knows what the script sets before."""
    text = USES_TORCH.format(changes={"NCCL_DEBUG": "INFO"}, end="import signal\nsignal.pause()")
    with nothing_left():
        starter = Starter(standbys=standbys(with_torch.folder))
        for was_loaded in (False, True, True):
            with Worker(starter, with_torch.script(text)) as worker:
                assert worker.read_line() == f"{was_loaded} 1"
                wait_until(lambda: starter.standbys.pids)
        left = starter.standbys.pids
        starter.close()
        assert not any(map(proc.is_alive, left))


@pytest.mark.parametrize("variable", ["OMP_NUM_THREADS", "TMPDIR"])
def test_variables_that_a_script_sets_before_it_imports_torch_are_heeded_at_every_start(
    with_torch: Scripts, variable: str
) -> None:
    text = USES_TORCH.format(changes={variable: "3"}, end="")
    with nothing_left():
        starter = Starter(standbys=standbys(with_torch.folder))
        for _ in range(2):
            with Worker(starter, with_torch.script(text)) as worker:
                assert worker.read_line() == f"False {3 if variable == 'OMP_NUM_THREADS' else 1}"
                assert worker.wait().is_clean
        wait_until(
            lambda: "everstep-standby" not in {thread.name for thread in threading.enumerate()}
        )
        assert starter.standbys.pids == ()
        starter.close()


CONFIGURES_COMPILER = """
import os, signal, sys
had_torch, had_compiler = "torch" in sys.modules, "torch._dynamo" in sys.modules
import torch
os.environ["{variable}"] = "1"
import torch._dynamo
print(had_torch, had_compiler, torch._dynamo.config.disable)
signal.pause()
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("variable", "second_start"),
    [("TORCH_COMPILE_DISABLE", "True False True"), ("HF_HOME", "True True False")],
)
def test_a_standby_has_torchs_compiler_unless_the_script_configures_that(
    scripts, variable, second_start
):
    def has_settled():
        threads = {thread.name for thread in threading.enumerate()}
        return starter.standbys.pids and "everstep-standby" not in threads

    starter = Starter(standbys=Standbys(count=1, preload=("torch", "torch._dynamo"), after_s=0.0))
    launch = scripts.script(CONFIGURES_COMPILER.format(variable=variable))
    with contextlib.closing(starter):
        with Worker(starter, launch) as worker:
            worker.read_line()
            wait_until(has_settled, 4 * DEADLINE_S)
        with Worker(starter, launch) as worker:
            assert worker.read_line() == second_start


def test_a_standby_with_other_variables_is_not_taken(scripts: Scripts) -> None:
    starter = Starter(standbys=Standbys(count=1, preload=(), after_s=3600.0))
    starter.standbys.load(environment(LANG="C", RANK="0"))
    text = "import os, sys\nprint(os.environ['LANG'], os.environ['RANK'], sys.flags.optimize)"
    with Worker(
        starter, scripts.script(text, LANG="C.UTF-8", RANK="1", PYTHONOPTIMIZE="1")
    ) as worker:
        assert worker.read_line() == "C.UTF-8 1 1"
    (standby,) = starter.standbys.pids
    with Worker(starter, scripts.script(text, LANG="C", RANK="1")) as worker:
        assert worker.read_line() == "C 1 0"
        assert worker.pid == standby
    starter.close()


@pytest.mark.parametrize("has_users_modules", [False, True])
def test_a_standby_that_may_have_started_cuda_is_not_taken_for_other_gpus(
    scripts, has_users_modules
):
    settings = Standbys(
        count=1, preload=(), users_modules=("json",) * has_users_modules, after_s=3600.0
    )
    starter = Starter(standbys=settings)
    starter.standbys.load(environment(CUDA_VISIBLE_DEVICES="0"))
    (standby,) = starter.standbys.pids
    with Worker(starter, scripts.script("print(1)", CUDA_VISIBLE_DEVICES="1")) as worker:
        assert (worker.pid == standby) != has_users_modules
    starter.close()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_standby_that_a_signal_ended_or_stopped_is_no_workers_failure(
    scripts: Scripts, number: int
) -> None:
    with nothing_left():
        starter = Starter(standbys=Standbys(count=1, preload=(), after_s=3600.0))
        starter.standbys.load(environment())
        (standby,) = starter.standbys.pids
        os.kill(standby, number)
        wait_until(lambda: proc.stat_of(standby).state in "TZ")  # type: ignore[union-attr]
        with Worker(starter, scripts.script(UP)) as worker:
            assert worker.read_line() == "up"
            assert (worker.pid == standby) == (number == signal.SIGSTOP), "a stopped one continues"
        starter.close()
        assert proc.stat_of(standby) is None


NOTES_PRIORITY = """
import os, threading
def priority(thread=0):
    return os.getpriority(os.PRIO_PROCESS, thread), os.sched_getscheduler(thread)
at_import = priority()
helper = threading.Thread(target=threading.Event().wait, daemon=True)
helper.start()
"""
SAYS_PRIORITY = """
import os, torch
usual = torch.priority(os.getppid())
print(torch.at_import > usual, torch.priority() == torch.priority(torch.helper.native_id) == usual)
"""


def test_a_standby_imports_with_a_low_priority_and_its_worker_has_the_usual_one(with_torch):
    (with_torch.folder / "torch" / "__init__.py").write_text(NOTES_PRIORITY)
    with contextlib.closing(Starter(standbys=standbys(with_torch.folder))) as starter:
        launch = with_torch.script(SAYS_PRIORITY)
        starter.standbys.load(launch.environment)
        with Worker(starter, launch) as worker:
            assert worker.read_line() == "True True"


def test_a_module_that_cannot_be_preloaded_is_named(tmp_path: Path) -> None:
    (tmp_path / "fails.py").write_text("raise OSError('no licence')")
    starter = Starter(standbys=Standbys(count=1, preload=("fails",), search_path=str(tmp_path)))
    with pytest.raises(WorkerNotStarted, match="importing fails failed: OSError: no licence"):
        starter.standbys.load(environment())
    starter.close()


def test_the_agents_death_ends_its_workers_their_forked_children_and_standbys(
    spawn: Spawner, tmp_path: Path
) -> None:
    (tmp_path / "script.py").write_text(LOADER)
    agent = spawn(["-m", "tests.launcher.workers.agent", str(tmp_path / "script.py"), "2"])
    numbers: list[int] = []
    while len(numbers) < 7:
        numbers += [int(word) for word in agent.read_line().split() if word.isdigit()]
    os.kill(agent.pid, signal.SIGKILL)
    killed_at = time.monotonic()
    wait_until(lambda: not any(map(proc.is_alive, numbers)), AGENT_EXIT_S)
    agent.wait()
    print(f"all {len(numbers)} gone {time.monotonic() - killed_at:.3f} s after the agent's death")


@pytest.mark.soak
def test_stores_are_hosted_one_after_the_other_and_the_end_of_their_host_is_told(
    scripts: Scripts,
) -> None:
    ended = threading.Event()
    client = (
        "import sys\nfrom torch.distributed import TCPStore\nfor port in sys.argv[1:]:\n"
        " s = TCPStore('127.0.0.1', int(port), is_master=False)\n print(s.add('a', 1))"
    )
    with reserved_port() as port, nothing_left():
        host = StoreHost(environment(), lambda _: ended.set())
        first, other = host.open("a", "127.0.0.1", port), host.open("b", "127.0.0.1")
        host.close("a")
        assert host.open("a", "127.0.0.1", port) == first
        starter = Starter()
        with Worker(starter, scripts.script(client, str(port), other.rpartition(":")[2])) as worker:
            assert [worker.read_line(), worker.read_line()] == ["1", "1"]
        starter.close()
        os.kill(host.pid, signal.SIGKILL)
        assert ended.wait(DEADLINE_S)
        host.end()


@pytest.mark.soak
def test_fifty_starts_leave_nothing_behind(starter: Starter, scripts: Scripts) -> None:
    scripts.script("")
    with nothing_left():
        for _ in range(50):
            with Worker(starter, scripts.launch(RunAs.SCRIPT, "script.py")) as worker:
                assert worker.wait().is_clean


def test_a_process_with_thousands_of_connections_starts_workers(
    starter: Starter, scripts: Scripts
) -> None:
    """As an agent does that has the lighthouse of a large job."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    held = [os.open(os.devnull, os.O_RDONLY) for _ in range(1024)]
    try:
        with Worker(starter, scripts.script("print('up')")) as worker:
            assert worker.read_line() == "up"
    finally:
        for fd in held:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_several_threads_may_start_workers_at_once(scripts: Scripts) -> None:
    starter = Starter()
    launch = scripts.script(UP)
    workers: list[Worker] = []
    threads = [
        threading.Thread(target=lambda: workers.append(Worker(starter, launch))) for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert len({worker.pid for worker in workers}) == 8
    for worker in workers:
        with worker:
            assert worker.read_line() == "up"
    starter.close()

"""A forked process behaves like a new interpreter, or else it is one."""

import subprocess
import sys

import pytest

from tests.support.kit.agents import script, start_agent

HAS_TORCH = "import sys; print('torch' in sys.modules)"
DESCRIBES_ITSELF = """
import atexit, os, signal, sys, threading
print(__name__, __file__, sys.argv, sys.path[0], os.getcwd(), os.getppid(), os.environ["GIVEN"])
print(os.listdir("/proc/self/fd"), signal.pthread_sigmask(signal.SIG_BLOCK, ()))
atexit.register(print, "exit handler")
threading.Timer(0.01, print, ["thread"]).start()
never_closed = open("file", "a")
never_closed.write("x")
"""


@pytest.fixture
def is_forked(pytestconfig):
    return not pytestconfig.getoption("--cold")


@pytest.mark.parametrize(
    "ending", ["", "sys.exit(-3)", "sys.exit('why')", "1 / 0", "raise KeyboardInterrupt"]
)
def test_a_script_starts_and_ends_as_in_a_new_interpreter(spawn, tmp_path, monkeypatch, ending):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GIVEN", "after the server's start")
    command = [script(tmp_path, DESCRIBES_ITSELF + ending), "argument"]
    expected = subprocess.run([sys.executable, *command], capture_output=True, text=True)
    forked = spawn(command)
    assert forked.wait() == expected.returncode
    assert forked.stdout_path.read_text() == expected.stdout
    assert forked.stderr_path.read_text().splitlines()[-1:] == expected.stderr.splitlines()[-1:]
    assert (tmp_path / "file").read_text() == "xx"


def test_the_workers_of_a_launcher_are_forked_too(spawn, tmp_path, is_forked):
    agent = start_agent(
        spawn, tmp_path, "--replica-groups=auto", script(tmp_path, HAS_TORCH), as_typed=True
    )
    agent.expect_line(str(is_forked))
    assert agent.wait() == 0


@pytest.mark.cold
def test_the_marker_starts_a_new_interpreter(spawn):
    assert spawn(["-c", HAS_TORCH]).read_line() == "False"


def test_a_variable_that_python_reads_at_its_start_gets_a_new_interpreter(spawn):
    assert spawn(["-c", HAS_TORCH], env={"PYTHONHASHSEED": "7"}).read_line() == "False"


@pytest.mark.parametrize("module", ["everstep", "sitecustomize"])
def test_other_code_on_the_path_gets_a_new_interpreter(spawn, tmp_path, module):
    (tmp_path / f"{module}.py").touch()
    assert spawn(["-c", HAS_TORCH], env={"PYTHONPATH": str(tmp_path)}).read_line() == "False"


def test_each_process_draws_its_own_random_numbers(spawn):
    source = (
        "import numpy, random, torch\n"
        "print(random.random(), numpy.random.rand(), torch.rand(1, dtype=float).item())"
    )
    processes = [spawn(["-c", source]) for _ in range(2)]
    first, second = (process.read_line().split() for process in processes)
    assert [process.wait() for process in processes] == [0, 0]
    assert len({*first, *second}) == 6

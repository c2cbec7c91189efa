"""Fixtures for every test, and the check that the whole session leaves nothing behind."""

import contextlib
import faulthandler
import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import hypothesis
import pytest

from everstep.settings.nccl_variables import NCCL_VARIABLES
from tests.support.fakegpu import IS_EMULATED
from tests.support.fork_server import ForkingPopen, ForkServer
from tests.support.leaks import LeakWatch, use_temp_dir
from tests.support.processes import Spawner

pytest_plugins = [
    "tests.support.clean_checkout",
    "tests.support.parallel",
    "tests.support.sampling",
]

# pytest shows the values in a failed `assert` only in test files, and in these modules.
pytest.register_assert_rewrite(
    "tests.monitor.agent",
    "tests.simulator.scenarios.loops.epoch_job",
)

TO_FAIL_S = 20.0  # for a test that hangs to end what it started, before the whole run is ended

# Started in the background of a script, the tests would hand an ignored SIGINT on to every process they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# under nohup, which is for the tests as a whole
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

# Tests run more processes than there are cores. An OpenMP thread that spins while it waits for
# another would keep that one from running.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")

# The first progress bar of any library would start a thread that outlives the tests.
with contextlib.suppress(ImportError):
    import tqdm

    tqdm.tqdm.monitor_interval = 0

# Collection and the simulator make millions of objects, and hardly any reference cycles.
gc.set_threshold(20_000)

# Commands cut their lines to this width, which readline sets for the workers of a parallel run.
os.environ.pop("COLUMNS", None)

# Deadlines per example measure the machine, not the code. And the examples are the same each time, but for the soak's:
# a failure must not depend on the day.
hypothesis.settings.register_profile("default", deadline=None, derandomize=True, print_blob=True)
hypothesis.settings.register_profile("soak", deadline=None, max_examples=5000)
hypothesis.settings.load_profile("default")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="record the transcripts of tests/core anew"
    )
    parser.addoption(
        "--every-line",
        action="store_true",
        help="inject all faults of tests/replica_groups/faults_by_line in the soak",
    )
    parser.addoption(
        "--cold", action="store_true", help="treat every test as if it had the marker `cold`"
    )


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Keeps the million objects of torch and of the collected tests out of the collector's work.

    Each es.Optimizer looks through all other objects for its schedulers. This is repeated for each
    test, since torch imports much of itself only when it is used.
    """
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """A test that hangs fails, says where, and the others continue.

    `faulthandler_timeout` ends what no signal wakes.
    """
    patience_s = float(item.config.getini("faulthandler_timeout") or 0.0) - TO_FAIL_S
    if patience_s <= 0.0:  # switched off, for soak tests
        yield
        return

    def fail(number: int, frame: object) -> None:
        faulthandler.dump_traceback(2, all_threads=True)  # into the report
        pytest.fail(f"still running after {patience_s:g} s")

    previous = signal.signal(signal.SIGALRM, fail)
    signal.setitimer(signal.ITIMER_REAL, patience_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        signal.signal(signal.SIGALRM, previous)


@pytest.fixture
def tmp_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Replaces pytest's directory, which is named after the test, by one with a short name.

    Jobs get it as TMPDIR. A DataLoader's workers bind sockets there, and hang if such a path has
    more than 107 bytes.
    """
    return tmp_path_factory.mktemp("test")


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    return bool(request.config.getoption("--rewrite"))


@pytest.fixture(scope="session", autouse=True)
def leak_watch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LeakWatch]:
    """Fails the session when anything that the tests made is still there after the last fixture."""
    temp_dir = tmp_path_factory.mktemp("tmpdir")
    use_temp_dir(temp_dir)
    watch = LeakWatch(temp_dir)
    yield watch
    # A socket in a reference cycle is closed late, but it is closed.
    gc.unfreeze()
    gc.collect()
    leaks = watch.leaks()
    if leaks:
        pytest.fail("left behind by the tests:\n  " + "\n  ".join(leaks), pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def _note_leaks(request: pytest.FixtureRequest, leak_watch: LeakWatch) -> Iterator[None]:
    """Autouse and first, hence torn down after the other fixtures of the module."""
    yield
    leak_watch.note(request.node.nodeid)


@pytest.fixture(scope="session", autouse=True)
def _use_one_thread_in_torch() -> None:
    """The tests' tensors are tiny, so waking a second thread takes longer than the operation."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)


@pytest.fixture(autouse=True)
def _restore_nccl_variables() -> Iterator[None]:
    """A Manager sets these in its process. They would turn NCCL's watchdog off in later tests."""
    names = NCCL_VARIABLES.keys()
    before = {name: os.environ[name] for name in names if name in os.environ}
    yield
    for name in names:
        os.environ.pop(name, None)
    os.environ.update(before)


@pytest.fixture(scope="session")
def fork_server(leak_watch: LeakWatch) -> Iterator[ForkServer]:
    with contextlib.closing(ForkServer(os.environ)) as server:
        yield server


def _starts_cold(node: pytest.Item | pytest.Module) -> bool:
    # The fork server has not been tried with a real driver.
    markers = ("cold",) if IS_EMULATED else ("cold", "gpu")
    is_asked_for = node.config.getoption("--cold") and not node.get_closest_marker("forked")
    return is_asked_for or any(map(node.get_closest_marker, markers))


@pytest.fixture(scope="module", autouse=True)
def _fork_in_module(request: pytest.FixtureRequest, fork_server: ForkServer) -> None:
    ForkingPopen.server = None if _starts_cold(request.node) else fork_server


@pytest.fixture(autouse=True)
def _fork_in_test(request: pytest.FixtureRequest, fork_server: ForkServer) -> Iterator[None]:
    of_module = ForkingPopen.server
    ForkingPopen.server = None if _starts_cold(request.node) else fork_server
    yield
    ForkingPopen.server = of_module


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator[Spawner]:
    """Starts real python processes; see `Spawner`."""
    # The server's imports must not count against one of the test's deadlines.
    if ForkingPopen.server is not None:
        ForkingPopen.server.start()
    with Spawner(tmp_path) as spawner:
        yield spawner

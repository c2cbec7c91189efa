"""Standbys import the script's libraries, and the script behaves as in a new interpreter.

The libraries here have the names of real ones, but load at once.
"""

import contextlib
import dataclasses
import os
import signal
import threading

import pytest

from everstep.core.import_plan import ImportPlan, common_plan
from everstep.launcher.config.settings import RunAs
from everstep.launcher.workers.standby_pool import Standbys
from everstep.launcher.workers.starter import Starter
from tests.launcher.workers.workers import DEADLINE_S, Worker, environment
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cold

TORCH = """
import os
allocator = os.environ.get("PYTORCH_CUDA_ALLOC_CONF")
def relu(): return "torch's"
"""
SCRIPT = """
import os, sys
print(*(name for name in ("torch", "transformers", "deepspeed", "mine") if name in sys.modules))
{before_torch}
import torch
{before_library}
import transformers, deepspeed, mine
print(transformers.seen, torch.allocator, os.environ.get("SET_BY_LIBRARY"))
"""


class Node:
    def __init__(self, scripts):
        self._scripts = scripts
        self.packages = scripts.folder / "site-packages"
        self.packages.mkdir()
        (self.packages / "torch.py").write_text(TORCH)
        (self.packages / "deepspeed.py").write_text("def relu(): return 'its'")
        (self.packages / "unsloth.py").touch()
        (scripts.folder / "mine.py").touch()
        folder = str(scripts.folder)
        settings = Standbys(count=1, learns_libraries=True, search_path=folder, after_s=0.05)
        self.starter = Starter(standbys=settings)

    def install(self, code):
        (self.packages / "transformers.py").write_text(f"import os\nseen = None\n{code}")

    def write_script(self, before_torch="", before_library=""):
        self._scripts.script(
            SCRIPT.format(before_torch=before_torch, before_library=before_library)
        )

    def run(self, rank="0"):
        """Return what was imported in advance, and what the script has seen."""
        variables = {"PYTHONPATH": str(self.packages), "PYTHONDONTWRITEBYTECODE": "1", "RANK": rank}
        launch = self._scripts.launch(RunAs.SCRIPT, "script.py", **variables)
        before = set(threading.enumerate())
        with Worker(self.starter, launch) as worker:
            assert worker.wait().is_clean, worker.err
        wait_for_standbys(before)
        return tuple(worker.out.decode().splitlines())


def wait_for_standbys(other_threads):
    def are_loaded():
        names = {thread.name for thread in set(threading.enumerate()) - other_threads}
        return not names & {"everstep-imports", "everstep-standby"}

    wait_until(are_loaded, 4 * DEADLINE_S)


@pytest.fixture
def node(scripts):
    node = Node(scripts)
    with contextlib.closing(node.starter):
        yield node


def test_a_safe_library_is_imported_in_advance_with_the_allocators_variable(node):
    node.install("os.environ['SET_BY_LIBRARY'] = 'yes'; os.environ.copy()")
    node.write_script(before_torch="os.environ['PYTORCH_CUDA_ALLOC_CONF'] = 'large'")
    assert node.run() == ("", "None large yes")
    for _ in range(2):
        assert node.run() == ("torch transformers", "None large yes")


WITH_CHILD = """
import multiprocessing, os, resource, sys
was_ready = "transformers" in sys.modules
import torch, transformers

def work():
    print(was_ready)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    print(os.environ["RANK"], os.getenv("MINE"), os.path.basename(os.getcwd()), limit, end=" ")
    print(os.nice(0), len(os.sched_getaffinity(0)), "mine" in sys.modules, sys.argv, end=" ")
    print(transformers.seen, os.getenv("OMP_NUM_THREADS"), os.umask(0))

if __name__ == "__main__":
    os.environ["MINE"] = "set"
    os.chdir("site-packages")
    resource.setrlimit(resource.RLIMIT_NOFILE, (777, 777))
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    multiprocessing.set_forkserver_preload(["__main__", "mine"])
    {change}
    child = multiprocessing.Process(target=work)
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""


@pytest.mark.parametrize(
    ("change", "is_ready"),
    [
        ("pass", True),
        ("os.environ['HF_HOME'] = 'read on import'", False),
        pytest.param(
            "os.environ['OMP_NUM_THREADS'] = '3'", False, marks=pytest.mark.soak(release=True)
        ),
        pytest.param("os.umask(0o071)", False, marks=pytest.mark.soak(release=True)),
        pytest.param("multiprocessing.set_start_method('spawn')", False, marks=pytest.mark.soak),
    ],
)
def test_a_standbys_fork_server_is_used_if_it_can_act_like_a_new_one(
    node, scripts, change, is_ready
):
    node.install("seen = os.getenv('HF_HOME')")
    scripts.script(WITH_CHILD.format(change=change))
    was_ready, seen = node.run()
    assert was_ready == "False"
    assert seen.startswith("0 set site-packages 777 ")
    assert node.run(rank="1") == (str(is_ready), f"1{seen[1:]}")


def test_the_children_of_a_standbys_fork_server_draw_different_numbers(node, scripts):
    node.install("import numpy.random")
    scripts.script("""
import multiprocessing, torch, numpy
def draw():
    print(numpy.random.rand())
if __name__ == "__main__":
    import transformers
    for _ in range(2):
        child = multiprocessing.Process(target=draw)
        child.start()
        child.join()
""")
    for _ in range(2):
        assert len(set(node.run())) == 2


def variant(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.mark.parametrize(
    ("script", "library", "seen"),
    [
        ("os.environ['HF_HOME'] = 'a'", "seen = dict(os.environ).get('HF_HOME')", "a"),
        pytest.param("", "seen = os.getenv('RANK')", "1", marks=pytest.mark.soak(release=True)),
        ("torch.relu = lambda: 'mine'", "from torch import relu; seen = relu()", "mine"),
        ("", "import mine", "None"),
        pytest.param(
            "import deepspeed; torch.relu = deepspeed.relu",
            "from torch import relu; seen = relu()",
            "its",
            marks=pytest.mark.soak(release=True),
        ),
        pytest.param(
            "sys.stderr = sys.stdout",
            "import sys; seen = sys.stderr is sys.stdout",
            "True",
            marks=pytest.mark.soak(release=True),
        ),
        variant(
            "import functools; torch.relu = functools.partial(str, 5)",
            "from torch import relu; seen = relu()",
            "5",
        ),
        variant("os.environ['WANDB_MODE'] = 'a'", "seen = os.getenv('WANDB_MODE')", "a"),
        variant("os.environ['CUDA_VISIBLE_DEVICES'] = '3'", "", "None"),
        variant("import unsloth", "", "None"),
        variant(
            "sys.modules['wave'] = None", "try: import wave\nexcept ImportError: seen = 1", "1"
        ),
        variant("", "import subprocess; child = subprocess.Popen('true')", "None"),
        variant("", "import logging; logging.basicConfig()", "None"),
        variant("", "from __main__ import torch", "None"),
        ("import random; random.seed(1)", "import random; seen = random.getrandbits(16)", "8805"),
        variant("", "import numpy; numpy.random.seed(0)", "None"),
    ],
)
def test_a_library_whose_import_depends_on_the_worker_is_left_to_it(node, script, library, seen):
    node.install(library)
    node.write_script(before_library=script)
    node.run()
    for _ in range(2):
        assert node.run(rank="1") == ("torch", f"{seen} None None")


@pytest.mark.soak(release=True)
def test_a_module_to_preload_is_left_to_the_worker_if_it_draws_from_torchs_generator(scripts):
    (scripts.folder / "draws.py").write_text("import torch; torch.rand(1)")
    launch = scripts.script("import sys; print('torch' in sys.modules, 'draws' in sys.modules)")
    folder = str(scripts.folder)
    settings = Standbys(count=1, users_modules=("draws",), search_path=folder, after_s=0.0)
    launch = dataclasses.replace(launch, environment={**launch.environment, "RANK": "0"})
    with contextlib.closing(Starter(standbys=settings)) as starter:
        starter.standbys.note_plan(launch.environment, ImportPlan())
        wait_until(lambda: starter.standbys.pids, 4 * DEADLINE_S)
        with Worker(starter, launch) as worker:
            assert worker.read_line() == "True False"


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_a_restarted_script_gets_its_vendored_copy_of_a_library(node, tmp_path, library):
    node.install("")
    (node.packages / "torch.py").write_text("from numpy import allocator")
    (node.packages / "numpy.py").write_text("allocator = 'installed'")
    (tmp_path / "vendor").mkdir()
    (tmp_path / f"vendor/{library}.py").write_text("allocator = 'vendored'")
    node.write_script(before_torch="sys.path.insert(0, 'vendor')")
    assert node.run() == node.run() == ("", "None vendored None")


def test_a_standby_needs_none_of_the_code_that_the_script_downloads(node, tmp_path):
    node.install("")
    download = "open('transformers_modules.py', 'w').close(); sys.path_importer_cache.clear()"
    node.write_script(before_library=f"{download}; import transformers_modules")
    node.run()
    (tmp_path / "transformers_modules.py").unlink()
    assert node.run() == ("torch", "None None None")


def test_the_users_module_with_the_name_of_a_library_is_not_imported_in_advance(node, tmp_path):
    node.install("")
    (tmp_path / "transformers.py").write_text("seen = 'mine'")
    node.write_script()
    node.run()
    assert node.run() == ("torch", "mine None None")


def test_an_upgrade_or_an_edit_of_the_script_costs_one_start_in_a_new_interpreter(node):
    node.install("seen = 1")
    node.write_script()
    node.run()
    node.install("seen = 2")
    assert node.run() == ("", "2 None None")
    node.write_script(before_torch="os.environ['PYTORCH_CUDA_ALLOC_CONF'] = 'new'")
    assert node.run() == ("", "2 new None")
    assert node.run() == ("torch transformers", "2 new None")


def test_a_standby_suits_every_rank():
    one = ImportPlan(modules=("numpy", "pandas", "timm"), variables=("WANDB_MODE",))
    other = ImportPlan(modules=("numpy", "timm"))
    assert common_plan([one, other]) == dataclasses.replace(one, modules=("numpy", "timm"))
    assert not common_plan([ImportPlan(allocator=(("PYTORCH_ALLOC_CONF", "a"),)), one]).allows_torch


def test_another_node_can_name_only_safe_libraries_and_the_allocators_variables():
    assert ImportPlan(modules=("timm.layers",), allocator=(("PYTORCH_ALLOC_CONF", ""),)).is_safe
    assert not ImportPlan(modules=("train",)).is_safe
    assert not ImportPlan(allocator=(("LD_PRELOAD", "a"),)).is_safe


@pytest.mark.parametrize(("share", "count"), [(0.2, 2), (1e-9, 1)])
def test_standbys_take_only_their_share_of_the_memory(share, count):
    before = set(threading.enumerate())
    settings = Standbys(count=2, preload=(), memory_share_max=share)
    with contextlib.closing(Starter(standbys=settings)) as starter:
        starter.standbys.warm_spare([environment(LOCAL_RANK=it) for it in "01"], ImportPlan())
        wait_for_standbys(before)
        assert len(starter.standbys.pids) == count


def test_a_spare_renews_a_standby_that_has_died_or_predates_an_installation(tmp_path):
    settings = Standbys(
        count=1, preload=(), renew_every_s=0, installed_at=lambda: os.listdir(tmp_path)
    )
    with contextlib.closing(Starter(standbys=settings)) as starter:
        pool = starter.standbys

        def standby_after(old_pid):
            def find():
                pool.renew()
                return set(pool.pids) - {old_pid}

            wait_until(find, DEADLINE_S)
            return find().pop()

        pool.warm_spare([environment()], ImportPlan())
        first = standby_after(None)
        os.kill(first, signal.SIGKILL)
        second = standby_after(first)
        (tmp_path / "torch-3.0.dist-info").mkdir()
        third = standby_after(second)
        assert pool.pids == (third,)

"""Ranks that hang or end in odd places: signal handlers, atexit, exceptions from other threads, process groups."""

from pathlib import Path

import pytest

from everstep.monitor.events import RankHung
from tests.monitor.agent import BEGIN, Agent, hung, limits
from tests.support.processes import Spawner

pytestmark = pytest.mark.cold

ASYNC = """
import ctypes, sys
raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
class Interrupted(Exception): pass
def interrupt(thread):
    assert raise_in(ctypes.c_ulong(thread), ctypes.py_object(Interrupted)) == 1
"""


def test_a_sleep_in_a_signal_handler_is_found_with_the_handler_and_what_it_interrupted(
    spawn: Spawner,
) -> None:
    source = f"""{BEGIN}
import signal
def sleeps_in_handler(number, frame): forever()
def train():
    with es.section("step"):
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        forever()
signal.signal(signal.SIGALRM, sleeps_in_handler)
train()
"""
    with Agent(spawn, limits(step=0.7)) as agent:
        agent.start(0, source)
        event = hung(agent)
    assert event.clock.section == "step"
    assert event.stacks[0].index("in sleeps_in_handler") < event.stacks[0].index("in train")


def test_a_script_that_ended_and_hangs_in_atexit_is_found_by_what_it_used(spawn: Spawner) -> None:
    source = f"""{BEGIN}
import atexit
def never_ends(): forever()
atexit.register(never_ends)
with es.section("step"): pass
"""
    with Agent(spawn, limits(step=600.0, outside=0.5)) as agent:
        agent.start(0, source)
        event = hung(agent)
    assert event.clock.mechanism.value == "out-of-section"
    assert "in never_ends" in event.stacks[0]


def test_an_exit_in_atexit_is_the_ranks_own_end_and_no_hang(spawn: Spawner) -> None:
    source = f"""{BEGIN}
import atexit, os
atexit.register(os._exit, 7)
with es.section("step"): pass
"""
    with Agent(spawn, limits(step=0.5, outside=5.0)) as agent:
        assert agent.start(0, source).wait() == 7
        assert not [e for e in agent.events if isinstance(e, RankHung)]


@pytest.mark.soak
def test_an_exception_from_another_thread_closes_the_sections_that_it_leaves(
    spawn: Spawner,
) -> None:
    source = f"""{BEGIN}{ASYNC}
main = threading.get_ident()
# An exception that strikes within `Thread.start` may come out of it as a KeyError.
not_yet = threading.Lock()
not_yet.acquire()
def strike():
    with not_yet: interrupt(main)
threading.Thread(target=strike).start()
try:
    with es.section("outer"), es.section("step"):
        not_yet.release()
        while True: pass
except Interrupted:
    pass
with es.section("outer"), es.section("step"):
    print("again", flush=True)
forever()
"""
    with Agent(spawn, limits(outer=0.7, step=0.7, outside=1.0)) as agent:
        agent.start(0, source).expect_line("again")
        assert hung(agent).clock.mechanism.value == "out-of-section"


def test_wherever_exceptions_from_another_thread_strike_the_page_says_what_the_script_is_told(
    spawn: Spawner,
) -> None:
    """One that strikes where `__exit__` begins leaves a section open: for the script, and for the monitor."""
    source = f"""{BEGIN}{ASYNC}
from everstep.monitor.beats import here
from everstep.monitor.reader import PageReader
sys.setswitchinterval(1e-5)
caught = [0]
is_over = threading.Event()
# An exception that strikes outside of the `try` in `run` would end the thread.
may_strike = [False]
def train():
    while not is_over.is_set():
        may_strike[0] = True
        try:
            with es.section("a"), es.section("b"):
                pass
        except Interrupted:
            caught[0] += 1
        except es.ConfigError:
            assert [row.name for row in here.open_rows()]
        told = [row.name for row in here.open_rows()]
        try:
            assert sorted(s.name for s in PageReader(here.words).read().sections) == sorted(told), told
            here.end_all()
        except Interrupted:
            caught[0] += 1
def run():
    while not is_over.is_set():
        try:
            train()
        except Interrupted:
            caught[0] += 1
        except AssertionError as error:
            print("broken", error, flush=True)
            is_over.set()
def begin():
    with es.section("a"), es.section("b"): pass
    run()
thread = threading.Thread(target=begin, daemon=True)
thread.start()
while caught[0] < 300 and not is_over.is_set():
    if may_strike[0]:
        raise_in(ctypes.c_ulong(thread.ident), ctypes.py_object(Interrupted))
        may_strike[0] = False
    is_over.wait(1e-4)
print("over", is_over.is_set(), flush=True)
import os
os._exit(0)
"""
    child = spawn(["-c", source])
    assert child.read_line() == "over False"
    assert child.wait() == 0


GROUP = """
import threading, torch, torch.distributed as dist
import everstep as es
def join():
    dist.init_process_group("gloo", init_method="file://{store}", rank=0, world_size=2)
{calls}
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("calls", "given", "mechanism"),
    [
        ("join()", {"initial": 40.0}, "initial"),
        ("with es.section('join'): join()", {"join": 1.0}, "section"),
    ],
    ids=["before the first sign", "in a section"],
)
def test_a_hang_in_process_group_initialisation_is_found(
    spawn: Spawner, tmp_path: Path, calls: str, given: dict[str, float | None], mechanism: str
) -> None:
    first = "from everstep.monitor.page import show_stacks_on_request\nshow_stacks_on_request()\n"
    with Agent(spawn, limits(**given)) as agent:
        agent.start(0, first + GROUP.format(store=tmp_path / "store", calls=calls))
        event = hung(agent, deadline_s=90.0)  # torch has to be imported first
    assert event.clock.mechanism.value == mechanism
    assert "in init_process_group" in event.stacks[0]

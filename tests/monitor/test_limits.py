"""A script may name very many sections. That never makes a healthy rank look hung."""

import signal
import tracemalloc

import pytest

from everstep.errors import ConfigError
from everstep.monitor.beats import Beats
from everstep.monitor.events import RankHung
from everstep.monitor.reader import PageReader
from tests.monitor.agent import Agent, limits
from tests.support.processes import Spawner

NAMES_MAX = 500


def full() -> Beats:
    beats = Beats()
    for number in range(NAMES_MAX):
        with beats.section(f"step {number}"):
            pass
    return beats


def test_each_of_500_names_is_watched() -> None:
    beats = full()
    with beats.section("step 499"):
        assert [one.name for one in PageReader(beats.words).read().sections] == ["step 499"]


def test_time_in_a_section_beyond_the_limit_is_not_time_outside_of_sections() -> None:
    beats = full()
    reader = PageReader(beats.words)
    before = reader.read().outside_since
    with beats.section("epoch 9"):
        with beats.section("step 500"):
            assert reader.read().outside_since is None
        view = reader.read()
        assert view.outside_since is None
        assert all(section.has_own_timeout for section in view.sections)
    assert reader.read().outside_since > before


def test_a_section_beyond_the_limit_is_opened_and_closed_like_any_other() -> None:
    beats = full()
    beats.start("a")
    with pytest.raises(ConfigError, match="already open"):
        beats.start("a")
    beats.end("a")
    beats.start("b")
    beats.end_all()
    assert not PageReader(beats.words).read().sections


@pytest.mark.soak
def test_a_new_name_for_every_step_takes_no_more_and_more_memory() -> None:
    beats = full()
    tracemalloc.start()
    try:
        for number in range(2000):
            with beats.section(f"later step {number}"):
                pass
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    # The log's handlers and other threads allocate too. The names are made in this folder.
    ours = snapshot.filter_traces([tracemalloc.Filter(True, "*/monitor/*")])
    assert sum(trace.size for trace in ours.traces) < 100_000


@pytest.mark.parametrize("name", ["", "<a>", "\u00e9" * 41, "a" * 10**6, 7], ids=range(5))
def test_a_name_that_cannot_be_one_is_refused_in_one_line(name: str) -> None:
    with pytest.raises(ConfigError, match="1 to 80 bytes") as caught:
        Beats().section(name)
    assert len(str(caught.value)) < 200


def test_the_limits_that_a_script_calculates_for_hundreds_of_sections_all_hold(
    spawn: Spawner,
) -> None:
    source = """
import threading
import everstep as es
from everstep.monitor import RankMonitorClient
client = RankMonitorClient()
client.init_workload_monitoring()
for number in range(300):
    with es.section(f"layer {number:03}"):
        pass
client.calculate_and_set_section_timeouts(calc_out_of_section=False)
with es.section("layer 000"):
    threading.Event().wait()
"""
    with Agent(spawn, limits()) as agent:
        rank = agent.start(0, source)
        assert agent.expect(RankHung).clock.section == "layer 000"
        assert rank.wait() == -signal.SIGKILL

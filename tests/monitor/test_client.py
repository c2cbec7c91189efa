"""RankMonitorClient without an agent: what is calculated, saved and loaded."""

import json

import pytest

from everstep.core.hangs.learning import WARM_UP
from everstep.core.hangs.limits import HEARTBEAT, Observed
from everstep.errors import ConfigError
from everstep.monitor import page
from everstep.monitor.beats import Beats
from everstep.monitor.client import RankMonitorClient, RankMonitorClientError
from everstep.monitor.page_reader import PageReader

SECTIONS = ("step", "save")


def used(client: RankMonitorClient, sections: int = WARM_UP + 2) -> RankMonitorClient:
    client.init_workload_monitoring()
    for _ in range(sections):
        client.send_heartbeat()
        for name in SECTIONS:
            client.start_section(name)
            client.end_section(name)
    return client


def test_what_was_calculated_and_seen_goes_through_json_into_the_next_process() -> None:
    beats, later = Beats(), Beats()
    client = used(RankMonitorClient(beats=beats))
    assert client.calculate_and_set_hb_timeouts()
    assert client.calculate_and_set_section_timeouts(["step"], calc_out_of_section=False)
    state = json.loads(json.dumps(client.state_dict()))
    successor = RankMonitorClient(beats=later)
    successor.load_state_dict(state)
    assert successor.hb_timeouts == client.hb_timeouts
    assert successor.section_timeouts == client.section_timeouts
    assert later.observed() == beats.observed()


def test_the_agent_reads_the_sections_of_a_second_process_that_has_taken_the_page_over() -> None:
    words = page.blank()
    reader = PageReader(words)
    for pid, names in enumerate([("load", "tokenize"), ("step",), ("evaluate",)], start=1):
        process = Beats()
        process.rebind(words)
        words[page.W_PID] = pid
        for name in names:
            process.start(name)
        assert tuple(section.name for section in reader.read().sections) == names


def test_one_interval_is_enough_to_calculate_from_and_none_is_an_error_or_skipped() -> None:
    client = used(RankMonitorClient(beats=Beats()), sections=1)
    assert client.calculate_and_set_section_timeouts(["save"], calc_out_of_section=False)
    assert client.section_timeouts.section["save"]
    assert not client.section_timeouts.are_valid
    assert not client.calculate_and_set_hb_timeouts(skip_if_not_ready=True)
    assert client.hb_timeouts.subsequent is None
    with pytest.raises(
        RankMonitorClientError, match="no interval to calculate timeouts from: other"
    ):
        client.calculate_and_set_section_timeouts(["other"], calc_out_of_section=False)


def test_the_selected_sections_are_calculated_and_all_by_default() -> None:
    client = used(RankMonitorClient(beats=Beats()))
    client.calculate_and_set_section_timeouts(["step"], calc_out_of_section=False)
    assert client.section_timeouts.calculated_sections == {"step"}
    client.calculate_and_set_section_timeouts()
    assert client.section_timeouts.calculated_sections == set(SECTIONS)
    assert client.section_timeouts.were_calculated


def test_what_is_calculated_again_is_merged_with_what_was_before() -> None:
    beats = Beats()
    beats.seed({HEARTBEAT: Observed(1, 2.0)})
    client = RankMonitorClient(safety_factor=5.0, beats=beats)
    assert client.calculate_and_set_hb_timeouts()
    assert client.hb_timeouts.subsequent == 10.0
    beats.seed({HEARTBEAT: Observed(1, 4.0)})
    client.calculate_and_set_hb_timeouts()
    assert client.hb_timeouts.subsequent == 15.0


def test_a_section_that_is_open_cannot_be_opened_and_one_that_is_not_cannot_be_closed() -> None:
    client = RankMonitorClient(beats=Beats())
    client.start_section("step")
    with pytest.raises(ConfigError, match="'step' is already open"):
        client.start_section("step")
    client.end_section("step")
    with pytest.raises(ConfigError, match="'step' is not open"):
        client.end_section("step")


def test_a_state_that_another_client_saved_is_said_and_skipped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    client = RankMonitorClient(beats=Beats())
    client.load_state_dict({"current_timeouts": {"heartbeat": {"subsequent": 30.0}}})
    assert client.hb_timeouts.subsequent is None
    assert "recalculated" in caplog.text


def test_timeouts_are_calculated_from_the_maximum_that_the_script_finds() -> None:
    client = RankMonitorClient(lambda own: [7.0] * len(own), safety_factor=2.0, beats=Beats())
    assert client.calculate_and_set_hb_timeouts()
    assert client.hb_timeouts.subsequent == 14.0

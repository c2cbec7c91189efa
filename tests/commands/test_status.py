import pytest

from everstep.commands.status import view
from everstep.core.events import EventKind, JobEvent
from everstep.link import subscribe
from tests.core.status.statuses import job, seen


def group(name: str, **fields: object) -> dict[str, object]:
    well = {
        "name": name,
        "host": "gpu01",
        "state": "training",
        "is_well": True,
        "since": 0.0,
        "step": 12_345,
    }
    return (
        well
        | {"restarts": 0, "restarts_max": 10, "failure": "", "why": "", "next": "", "log": ""}
        | fields
    )


LOST = group(
    "7",
    host="gpu02",
    state="restarting",
    is_well=False,
    failure="ValueError: bad record, train.py:48" * 9,
)
SUMMARY = seen(job()) | {
    "headline": "TRAINING",
    "wall_s": 7300.0,
    "job": "default",
    "at": 7300.0,
    "state": "training",
    "why": "",
    "slow": [
        {
            "group": "3",
            "why": "it computes for 130 ms per step, while the others take 100 ms and wait for it",
        }
    ],
    "training": 39,
    "wanted": 40,
    "step": 12_345,
    "step_s_ago": 0.1,
    "steps_per_s": 4.1,
    "usual_steps_per_s": 4.3,
    "loss": 2.34567,
    "saved_s_ago": 400.0,
    "goodput": 0.987,
    "lost": {"missing groups": 0.0126, "failures and waits": 0.0004},
    "groups": [*(group(str(number)) for number in range(39)), LOST],
    "incidents": [
        {"at": 7297.0, "group": "7", "text": "group 7 failed: ValueError", "is_ordered": False}
    ]
    * 30,
}


def test_each_cause_of_lost_time_has_its_duration() -> None:
    lost = {"missing groups": 0.15, "failures and waits": 0.1}
    line = view(SUMMARY | {"goodput": 0.75, "wall_s": 40.0, "lost": lost}, 200, 50)[1]
    assert line.endswith("75.0% of 40 s (lost 6 s to missing groups, 4 s to failures and waits)")


@pytest.mark.parametrize("size", [(80, 24), (200, 50)])
def test_top_shows_the_unhealthy_group_and_fits_into_the_terminal(size: tuple[int, int]) -> None:
    width, height = size
    lines = view(SUMMARY, width, height)
    assert lines[0].startswith("TRAINING  39 of 40 groups  step 12,345  4.1 steps/s (usual 4.3)")
    assert lines[1].startswith(
        "loss 2.346  stored checkpoint 6 min ago  goodput 98.7% of 2 h 1 min (lost 1"
    )
    assert lines[2].startswith("group 3 is slow (a straggler): it computes for 130 ms per step")
    assert lines[4].split() == [
        "group",
        "host",
        "state",
        "for",
        "step",
        "restarts",
        "last",
        "failure",
    ]
    assert "7      gpu02  restarting  2 h  12,345      0/10  ValueError: bad" in lines[5]
    assert lines[5].endswith((" bad…", " record,…", "train.py:48ValueError:…"))  # cut between words
    assert len(lines) <= height
    assert max(map(len, lines)) <= width


def test_a_scripts_text_reaches_no_terminal_with_escape_sequences_or_line_breaks() -> None:
    text = "bad\x1b[2J\x9b\r\nrecord"
    summary = SUMMARY | {
        "groups": [group("0", failure=text)],
        "incidents": [{"is_ordered": False, "at": 0, "text": text}],
    }
    event = JobEvent(kind=EventKind.GROUP_FAILED, evidence=text)
    lines = [*view(summary, 200, 50), subscribe.line(event)]
    assert sum("record" in line for line in lines) == 3
    assert all(line.isprintable() for line in lines)

"""What a release wrote opens whole, and no journal keeps the lighthouse from serving other jobs.

The files in journals/ were written by lighthouses of the first release (format 1) and the second
(format 3): while a job of two groups ran, and after it had ended. Never write them anew.
"""

import logging
import shutil
from pathlib import Path

import msgspec
import pytest

from everstep.core.messages import JournalRecord
from everstep.core.types import Member, MemberId, Quorum, QuorumId, RefusalCode
from everstep.errors import ConfigError
from everstep.lighthouse.app import Lighthouse
from everstep.lighthouse.journal import Journal
from everstep.lighthouse.journal_formats import FORMAT, encode_file, encode_record
from everstep.settings.config import LighthouseSettings
from tests.link import parties
from tests.support.waiting import wait_until

JOURNALS = Path(__file__).parent / "journals"
FILE = "job-default.journal"


def member(name: str, incarnation: int, store: int, recovery: int) -> Member:
    return Member(MemberId(name, incarnation), f"127.0.0.1:{store}", f"http://127.0.0.1:{recovery}")


def quorum(seq: int, *members: Member) -> Quorum:
    return Quorum(QuorumId(1, seq), members, members[0].store)


def record(lighthouse: str, history: str, newest: int, **fields: object) -> JournalRecord:
    return JournalRecord(
        "default", lighthouse, 1, 1000, f"{history}-1.1", newest=QuorumId(1, newest), **fields
    )


SURVIVOR = member("0", 1, 33859, 43165)
WRITTEN = {
    "r1-running": record(
        "46df40850fb665cb",
        "5c96f19b41f38976",
        newest=1,
        current=quorum(1, member("0", 2, 48619, 45577), member("1", 1, 49015, 38817)),
        is_first_quorum=True,
    ),
    "r1-ended": record("388036df5f85fea3", "c3934b3a7702574f", newest=0, ended=True),
    "r2-running": record(
        "caff12bb210b803a",
        "edcce49e3913bd81",
        newest=3,
        current=quorum(2, SURVIVOR),
        proposals=(quorum(3, SURVIVOR, member("1", 3, 46307, 46877)),),
    ),
    "r2-ended": record("caff12bb210b803a", "edcce49e3913bd81", newest=5, ended=True),
}


def loaded(path: Path) -> tuple[JournalRecord | None, str]:
    journal = Journal(path, "default")
    return journal.load(), journal.why_lost


@pytest.mark.parametrize("name", WRITTEN)
def test_the_journal_of_a_release_opens_whole(name: str) -> None:
    assert loaded(JOURNALS / name / FILE) == (WRITTEN[name], "")


@pytest.mark.parametrize("name", WRITTEN)
def test_a_job_starts_again_on_the_journal_of_a_release(name: str, tmp_path: Path) -> None:
    shutil.copy(JOURNALS / name / FILE, tmp_path)
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0, state_dir=tmp_path)) as lighthouse,
        parties.Member(lighthouse.url, "0", job_id="default", expected_replicas=2) as first,
        parties.Member(lighthouse.url, "1", job_id="default", expected_replicas=2) as second,
    ):
        wait_until(lambda: first.replica.quorum and second.replica.quorum, what="both are let in")
        assert first.replica.record_id == WRITTEN[name].record_id
        assert first.replica.quorum.id > WRITTEN[name].newest
    assert (tmp_path / FILE).read_bytes().startswith(FORMAT)
    assert not list(tmp_path.glob("*.damaged"))


def test_the_torn_end_of_a_first_journal_is_ignored_and_damage_before_it_is_not(
    tmp_path: Path,
) -> None:
    whole, path = (JOURNALS / "r1-running" / FILE).read_bytes(), tmp_path / FILE
    first_frame = whole[len(FORMAT) : len(FORMAT) + 40]
    for torn in (first_frame[:5], first_frame, b"\0" * 64):
        path.write_bytes(whole + torn)
        assert loaded(path) == (WRITTEN["r1-running"], "")
    path.write_bytes(whole[:50] + b"?" + whole[51:])
    found, warning = loaded(path)
    assert found is None
    assert "damaged" in warning


def test_a_field_that_a_later_release_has_added_is_skipped(tmp_path: Path) -> None:
    fields = msgspec.msgpack.decode(encode_record(WRITTEN["r2-ended"])) | {"later": 1}
    (tmp_path / FILE).write_bytes(encode_file(msgspec.msgpack.encode(fields), 0.0))
    assert loaded(tmp_path / FILE) == (WRITTEN["r2-ended"], "")


def test_a_newer_format_is_refused_with_that_reason(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(b"everstep journal 12\nwhatever")
    with pytest.raises(
        ConfigError, match=r"newer release of everstep \(journal format 12.*run the"
    ):
        loaded(tmp_path / FILE)


def test_the_job_of_a_newer_journal_is_refused_and_other_jobs_are_served(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    newer = b"everstep journal 4\nwhatever"
    (tmp_path / FILE).write_bytes(newer)
    with Lighthouse.in_thread(LighthouseSettings(port=0, state_dir=tmp_path)) as lighthouse:
        assert "newer release" in caplog.text
        with parties.Member(lighthouse.url, "0", job_id="default") as refused:
            error = refused.events.expect("failed").value
        assert error.code is RefusalCode.BAD_CONFIG
        assert "newer release" in str(error)
        with parties.Member(lighthouse.url, "0", job_id="other", expected_replicas=1) as served:
            wait_until(lambda: served.replica.quorum, what="the other job begins")
    assert (tmp_path / FILE).read_bytes() == newer


@pytest.mark.parametrize("content", [b"everstep journal 2\nwhatever", b"something else"])
def test_what_no_release_wrote_is_set_aside_with_a_line(
    content: bytes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / FILE).write_bytes(content)
    with (
        caplog.at_level(logging.WARNING),
        Lighthouse.in_thread(LighthouseSettings(port=0, state_dir=tmp_path)) as lighthouse,
        parties.Member(lighthouse.url, "0", job_id="default") as first,
    ):
        wait_until(lambda: first.replica.record_id, what="it is welcomed")
    assert f"renamed to {tmp_path / FILE}.damaged" in caplog.text
    assert (tmp_path / f"{FILE}.damaged").read_bytes() == content

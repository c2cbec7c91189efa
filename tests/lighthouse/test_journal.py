"""The journal: what it holds survives any crash; damage and misuse are said, with a remedy."""

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from everstep.core.messages import JournalRecord
from everstep.core.types import Member, MemberId, Quorum, QuorumId
from everstep.errors import ConfigError
from everstep.lighthouse.journal import Journal, StateDir
from everstep.lighthouse.journal_formats import FORMAT, encode_file, encode_record
from tests.support.processes import Spawner

HOLDER = """
import sys
from pathlib import Path
from everstep.lighthouse.journal import StateDir
directory = StateDir(Path(sys.argv[1]))
directory.open()
print("locked")
sys.stdin.readline()
"""
WITHOUT_LOCKS = """
import errno, fcntl, os, sys
from pathlib import Path
from everstep.errors import ConfigError
from everstep.lighthouse.journal import StateDir
def flock(*_):  # as Lustre's, unless it is mounted with `-o flock`
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
fcntl.flock = flock
try:
    StateDir(Path(sys.argv[1])).open()
except ConfigError as error:
    print(error)
"""


def record(epoch: int, job_id: str = "job", members: int = 2) -> JournalRecord:
    quorum = Quorum(
        QuorumId(epoch, 1), tuple(Member(MemberId(str(n), n + 1)) for n in range(members))
    )
    return JournalRecord(
        job_id=job_id, record_id="lh", epoch=epoch, incarnation_limit=1000, current=quorum
    )


def written(path: Path, *records: JournalRecord) -> bytes:
    journal = Journal(path, "job")
    journal.load()
    for each in records:
        journal.write(each)
    return path.read_bytes()


def test_the_last_record_is_what_is_remembered(tmp_path: Path) -> None:
    path = tmp_path / "j"
    assert Journal(path, "job").load() is None
    written(path, record(1), record(2))
    written(path, record(3))
    assert Journal(path, "job").load() == record(3)


def test_damage_at_any_byte_is_reported_and_the_file_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "j"
    whole = written(path, record(1))
    flipped = [
        whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :]
        for at in range(len(FORMAT), len(whole))
    ]
    for damaged in [*flipped, *(whole[:length] for length in range(len(whole))), b"\0" * 100]:
        path.write_bytes(damaged)
        journal = Journal(path, "job")
        assert journal.load() is None
        assert "damaged" in journal.why_lost
        journal.write(record(9))
        assert path.with_name("j.damaged").read_bytes() == damaged
        path.with_name("j.damaged").unlink()
        assert Journal(path, "job").load() == record(9)


def test_a_file_that_was_set_aside_is_not_overwritten_by_the_next(tmp_path: Path) -> None:
    path = tmp_path / "j"
    for damaged in (b"the first", b"everstep journal 2\nthe second"):
        path.write_bytes(damaged)
        written(path, record(1))
    assert (tmp_path / "j.damaged").read_bytes() == b"the first"
    assert (tmp_path / "j.damaged.2").read_bytes().endswith(b"the second")


def test_the_times_and_the_mode_of_a_file_are_no_sign_of_damage(tmp_path: Path) -> None:
    path = tmp_path / "j"
    path.write_bytes(encode_file(encode_record(record(1)), written_at=1000.0))
    path.chmod(0o660)
    os.utime(path, (5.0, 5.0))
    journal = Journal(path, "job")
    assert journal.load() == record(1)
    assert journal.why_lost == ""


@given(at=st.integers(0, 400), bit=st.integers(0, 7))
def test_no_single_flipped_bit_makes_another_record(
    tmp_path_factory: pytest.TempPathFactory, at: int, bit: int
) -> None:
    path = tmp_path_factory.mktemp("journal") / "j"
    content = bytearray(written(path, record(1)))
    content[at % len(content)] ^= 1 << bit
    path.write_bytes(content)
    try:
        found = Journal(path, "job").load()
    except ConfigError:
        return
    assert found in (None, record(1))


def test_another_jobs_record_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "j"
    journal = Journal(path, "job")
    journal.write(record(1, job_id="another"))
    with pytest.raises(ConfigError, match="belongs to job 'another'"):
        Journal(path, "job").load()


def test_a_write_that_fails_leaves_the_record_before_it(tmp_path: Path) -> None:
    path = tmp_path / "j"
    journal = Journal(path, "job")
    journal.write(record(1))
    blocker = tmp_path / "j.new"
    blocker.mkdir()
    with pytest.raises(OSError):
        journal.write(record(2))
    assert Journal(path, "job").load() == record(1)
    blocker.rmdir()
    journal.write(record(3))
    assert Journal(path, "job").load() == record(3)
    assert [p.name for p in tmp_path.iterdir()] == ["j"]


def test_any_job_id_has_a_file_of_its_own_inside_the_directory(tmp_path: Path) -> None:
    names = [
        "job",
        "Job",
        "JOB",
        "a/b",
        "..",
        ".",
        "a%2Fb",
        "größe",
        "x" * 128,
        "x" * 127 + "y",
        "語" * 128,
        "a b",
    ]
    directory = StateDir(tmp_path / "state")
    directory.open()
    for name in names:
        journal = directory.journal(name)
        journal.write(record(1, job_id=name))
    files = [p for p in (tmp_path / "state").rglob("*") if p.suffix == ".journal"]
    assert len({str(p).lower() for p in files}) == len(names)
    assert all(p.parent == tmp_path / "state" for p in files)
    directory.check()
    for name in names:
        assert directory.journal(name).load() == record(1, job_id=name)
    directory.close()


def test_a_renamed_journal_is_found_at_the_start(tmp_path: Path) -> None:
    directory = StateDir(tmp_path)
    directory.open()
    journal = directory.journal("job")
    journal.write(record(1))
    (tmp_path / "job-job.journal").rename(tmp_path / "job-other.journal")
    with pytest.raises(ConfigError, match=r"whose file is job-job\.journal"):
        directory.check()
    directory.close()


def test_a_second_lighthouse_on_the_directory_is_refused_until_the_first_is_dead(
    tmp_path: Path, spawn: Spawner
) -> None:
    holder = spawn(["-c", HOLDER, str(tmp_path)])
    holder.expect_line("locked")
    with pytest.raises(ConfigError, match="in use by another lighthouse"):
        StateDir(tmp_path).open()
    holder.kill()
    holder.wait()
    directory = StateDir(tmp_path)
    directory.open()
    directory.close()


def test_a_file_system_without_locks_is_named(tmp_path: Path, spawn: Spawner) -> None:
    process = spawn(["-c", WITHOUT_LOCKS, str(tmp_path)])
    process.expect_line("cannot be locked (Function not implemented)")
    process.wait()


def test_a_directory_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"file/state cannot be used: Not a directory"):
        StateDir(tmp_path / "file" / "state").open()

"""A storage on which no save could succeed is refused at the start, not after ten minutes."""

import errno
import os

import pytest

import everstep as es
from everstep.storage.file_system import StorageFailed
from tests.replica_groups.checkpoints.training import Drifting, same


def refusing(refused, number):
    def hook(call, path):
        if call == refused:
            raise OSError(number, os.strerror(number))

    return hook


def test_the_start_makes_every_kind_of_call_that_a_save_makes_and_leaves_nothing(tmp_path, faulty):
    at_start, in_saves = set(), set()
    faulty.before = lambda call, path: at_start.add(call)
    with es.Manager() as manager:
        es.Checkpointer(manager, faulty.url(tmp_path / "start"))
    assert not list((tmp_path / "start").glob(".probe*"))
    faulty.before = lambda call, path: in_saves.add(call)
    for steps in (1, 2):
        Drifting(faulty.url(tmp_path / "saves"), keep=1).run(steps)
    assert at_start == in_saves


@pytest.mark.parametrize(
    ("call", "number"),
    [("mv", errno.ENOSYS), ("mv", errno.EPERM), ("write", errno.EACCES), ("read", errno.EACCES)],
)
def test_a_storage_that_forbids_a_call_of_a_save_is_refused_for_good(
    tmp_path, faulty, call, number
):
    """Mountpoint for S3 has no rename, for example."""
    faulty.before = refusing(call, number)
    with (
        pytest.raises(es.ConfigError, match=os.strerror(number)) as caught,
        es.Manager() as manager,
    ):
        es.Checkpointer(manager, faulty.url(tmp_path), retry_s=0)
    assert "write, rename, list and read" in str(caught.value)
    assert not isinstance(caught.value, StorageFailed), "a restart would not help"
    assert not list(tmp_path.iterdir())


def test_a_rename_that_fails_in_an_outage_allows_a_restart(tmp_path, faulty):
    faulty.before = refusing("mv", errno.EIO)
    with pytest.raises(StorageFailed), es.Manager() as manager:
        es.Checkpointer(manager, faulty.url(tmp_path), retry_s=0)


def test_a_storage_that_does_not_show_what_was_written_is_refused(tmp_path, faulty):
    def lose_bytes(call, path):
        if call == "close":
            os.truncate(path, 0)

    faulty.after = lose_bytes
    with pytest.raises(es.ConfigError, match="could not be read back"), es.Manager() as manager:
        es.Checkpointer(manager, faulty.url(tmp_path), retry_s=0)


def test_a_storage_that_forbids_deleting_is_warned_of_at_the_start_and_used(
    tmp_path, faulty, caplog
):
    faulty.before = refusing("rm_file", errno.EACCES)
    with es.Manager() as manager:
        es.Checkpointer(manager, faulty.url(tmp_path), retry_s=0)
    assert "old checkpoints will pile up" in caplog.text
    net = Drifting(faulty.url(tmp_path)).run(1)
    assert same(Drifting(tmp_path).run(0), net)

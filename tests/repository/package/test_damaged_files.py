"""A file counts as damaged only if the storage has delivered it."""

import errno
import io
import os
import zipfile

import pytest

from everstep.storage.damaged_files import is_damaged_zip


class FailsOneRead(io.BytesIO):
    has_failed = False

    def read(self, *size):
        if not self.has_failed:
            self.has_failed = True
            raise OSError(errno.EIO, "storage is down")
        return super().read(*size)


class HasNoSize(io.BytesIO):
    def seek(self, offset, whence=os.SEEK_SET):
        if whence == os.SEEK_END:
            raise OSError(errno.ESTALE, "storage is down")
        return super().seek(offset, whence)


class EndsBeforeItsSize(io.BytesIO):
    def read(self, *_):
        return b""


def archive():
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as opened:
        opened.writestr("weights", "1")
    return file.getvalue()


@pytest.mark.parametrize("kind", [FailsOneRead, HasNoSize, EndsBeforeItsSize])
def test_an_error_that_zipfile_hides_is_raised(kind):
    with pytest.raises(OSError, match=r"storage is down|not all can be read"):
        is_damaged_zip(kind(archive()))


def test_an_error_that_the_caller_is_handling_does_not_count():
    try:
        raise OSError(errno.ENOSPC, "No space left on device")
    except OSError:
        assert is_damaged_zip(io.BytesIO(archive()[:-1]))
        assert not is_damaged_zip(io.BytesIO(archive()))

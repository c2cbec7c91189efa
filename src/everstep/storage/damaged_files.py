"""Tells a damaged file from one that the storage cannot read at the moment.

Parsers often report both in the same way. zipfile, for example, turns EIO into "not a zip file".
"""

import errno
import os
import sys
import zipfile
from collections.abc import Callable
from typing import IO

from everstep.core.error_kinds import ErrorKind, chain_of, classify_error


def storage_error_in(error: BaseException, outer: BaseException | None = None) -> OSError | None:
    """Return the transient OSError that has led to this exception, or None if there is none.

    `outer` is an unrelated exception that was being handled at the time. The search stops there.
    """
    for each in chain_of(error):
        if each is outer:
            break
        # A reader gets EINVAL when it seeks to an offset that a damaged file does not have.
        if not isinstance(each, OSError) or each.errno == errno.EINVAL:
            continue
        if classify_error(each) is ErrorKind.TRANSIENT:
            return each
    return None


def is_damaged(file: IO[bytes], parse: Callable[[], object], *errors: type[Exception]) -> bool:
    """Return whether `parse` rejects the file's content with one of `errors`.

    Raises OSError if the file cannot be read, even if `parse` hides that.
    """
    outer = sys.exc_info()[1]
    try:
        parse()
    except errors as error:
        hidden = storage_error_in(error, outer)
    else:
        return False
    if hidden is not None:
        raise hidden
    # Some errors leave no trace in the exception, such as that of zipfile's first seek.
    _read_both_ends(file)
    return True


def is_damaged_zip(file: IO[bytes]) -> bool:
    """Return whether a zip file, as `torch.save` writes it, lacks the index at its end.

    Raises OSError if the file cannot be read.
    """
    return is_damaged(file, lambda: zipfile.ZipFile(file).close(), zipfile.BadZipFile, ValueError)


def is_readable_file(path: str) -> bool:
    """Return True only if this is a regular file whose first and last byte can be read now."""
    if not os.path.isfile(path):
        return False
    try:
        with open(path, "rb") as file:
            _read_both_ends(file)
    except OSError:
        return False
    return True


def _read_both_ends(file: IO[bytes]) -> None:
    file.seek(0)
    file.read(1)
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - 1))
    if size and not file.read(1):
        raise OSError(f"{getattr(file, 'name', file)} has {size} bytes, but not all can be read")

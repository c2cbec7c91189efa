"""A file system for fsspec, `faulty:///path`: the local disk, with a hook around every call."""

import contextlib

import fsspec
from fsspec.implementations.local import LocalFileSystem


class Faults:
    """`before(call, path)` and `after(call, path)` may raise, wait, or look at the disk."""

    def __init__(self):
        self.reset()

    def reset(self):
        self.before = self.after = lambda call, path: None
        # It is given the path and the bytes of each read, and returns what arrives.
        self.on_the_way = lambda path, data: data

    def url(self, folder):
        return f"faulty://{folder}"

    @contextlib.contextmanager
    def around(self, call, path):
        self.before(call, str(path))
        yield
        self.after(call, str(path))


FAULTS = Faults()


class _File:
    def __init__(self, file, path):
        self._file = file
        self._path = path

    def write(self, data):
        with FAULTS.around("write", self._path):
            written = self._file.write(data)
            self._file.flush()
        return written

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.closing(self._file), FAULTS.around("close", self._path):
            pass

    def __getattr__(self, name):
        return getattr(self._file, name)


def _hooked(call):
    def method(self, path, *args, **options):
        with FAULTS.around(call, path):
            return getattr(LocalFileSystem(), call)(path, *args, **options)

    return method


class FaultyFileSystem(LocalFileSystem):
    protocol = "faulty"

    ls, info, makedirs, mv, rm_file, rmdir = map(
        _hooked, ("ls", "info", "makedirs", "mv", "rm_file", "rmdir")
    )

    @classmethod
    def _strip_protocol(cls, path):
        return LocalFileSystem._strip_protocol(str(path).removeprefix("faulty://"))

    def cat_file(self, path, start=None, end=None):
        with FAULTS.around("read", path):
            return FAULTS.on_the_way(path, LocalFileSystem().cat_file(path, start, end))

    def open(self, path, mode):
        FAULTS.before("open", path)
        return _File(open(path, mode), path)


fsspec.register_implementation("faulty", FaultyFileSystem, clobber=True)

"""A file system for fsspec, `faulty:///path`: the local disk, with a hook around every call."""

import contextlib
import os

import fsspec
import fsspec.asyn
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

    ls, info, makedirs, rm_file, rmdir = map(
        _hooked, ("ls", "info", "makedirs", "rm_file", "rmdir")
    )

    def mv(self, path, new_path):
        """Rename, as Everstep does on a local disk. In older releases of fsspec, `mv` copies."""
        with FAULTS.around("mv", path):
            os.replace(self._strip_protocol(path), self._strip_protocol(new_path))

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


@contextlib.contextmanager
def hooked_s3(before):
    """Let `s3://` call `before` with the name of each of S3's methods that it is about to use."""
    import s3fs

    class Hooked(s3fs.S3FileSystem):
        async def _call_s3(self, method, *arguments, **options):
            before(method)
            return await super()._call_s3(method, *arguments, **options)

        call_s3 = fsspec.asyn.sync_wrapper(_call_s3)

    fsspec.register_implementation("s3", Hooked, clobber=True)
    try:
        yield
    finally:
        fsspec.register_implementation("s3", s3fs.S3FileSystem, clobber=True)
        Hooked.clear_instance_cache()

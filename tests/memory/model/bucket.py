"""A bucket in memory that can be slow or away, and a clock that needs no threads."""

import errno
import math

import fsspec

from everstep.storage.clock import Clock


class Killed(BaseException):
    """The process that makes this request has been killed."""


class ModelTicker:
    def __init__(self, clock, every_s, tick, end):
        self._clock = clock
        self._every_s = every_s
        self._tick = tick
        self._end = end
        self._due_at = math.inf

    def start(self, delay_s=0.0):
        self._due_at = self._clock.now() + delay_s
        self._clock.tickers.append(self)
        self.tick_if_due()

    def hurry(self):
        self._due_at = self._clock.now()

    def stop(self):
        self._clock.tickers.remove(self)
        self._end()

    def tick_if_due(self):
        if self._clock.now() >= self._due_at:
            self._due_at = math.inf
            self._tick()
            self._due_at = self._clock.now() + self._every_s


class ModelClock(Clock):
    """Heartbeats come while the code sleeps. A thread waits for `run_threads`."""

    def __init__(self):
        self.time = 0.0
        self.outage_ends_at = 0.0
        self.tickers = []
        self.threads = []

    @property
    def has_outage(self):
        return self.time < self.outage_ends_at

    def now(self):
        return self.time

    def sleep(self, seconds):
        # In an outage a heartbeat would fail, and the sleeping code may hold the claim's lock.
        tickers = [] if self.has_outage else list(self.tickers)
        self.time += seconds
        for ticker in tickers:
            ticker.tick_if_due()

    def start_thread(self, name, function):
        self.threads.append(function)

    def ticker(self, every_s, tick, end):
        return ModelTicker(self, every_s, tick, end)

    def run_threads(self):
        while self.threads:
            self.threads.pop(0)()


class Bucket(fsspec.AbstractFileSystem):
    """The storage of `model://` URLs. Every caller gets the same instance."""

    # With the second name, Everstep treats it as an object store, which has no empty folders.
    protocol = ("model", "gs")

    _instance = None

    def __new__(cls):
        # Everstep asks for a new client after an error, which must see the same objects.
        cls._instance = cls._instance or super().__new__(cls)
        return cls._instance

    def reset(self, clock):
        self.clock = clock
        # A folder is a dict, and a file is bytes.
        self.root = {}
        self.request_s = 0.0
        self.requests_until_kill = math.inf
        # These are the paths of all files that were created, in order.
        self.created = []

    def at(self, path):
        """Return a folder or a file, or None. This is no request."""
        found = self.root
        for word in self._words(path):
            found = found.get(word) if isinstance(found, dict) else None
        return found

    def put_at(self, path, content):
        *folders, name = self._words(path)
        folder = self.root
        for word in folders:
            folder = folder.setdefault(word, {})
        folder[name] = content

    def remove_at(self, path):
        parent, _, name = path.rpartition("/")
        del self.at(parent)[name]
        if not self.at(parent) and len(self._words(parent)) > 1:
            self.remove_at(parent)

    def ls(self, path, detail=True):
        folder = self._request(path)
        if isinstance(folder, bytes):
            return [{"name": path, "size": len(folder)}]
        return [{"name": f"{path}/{name}", "size": len(it)} for name, it in folder.items()]

    def info(self, path):
        return {"size": len(self._request(path))}

    def cat_file(self, path, start=None, end=None):
        return self._request(path)[start:end]

    def pipe_file(self, path, value):
        self._request("")
        self.put_at(path, value)
        self.created.append(path)

    def rm_file(self, path):
        self._request(path)
        self.remove_at(path)

    def _request(self, path):
        if self.requests_until_kill <= 0:
            raise Killed
        self.requests_until_kill -= 1
        if self.clock.has_outage:
            raise OSError(errno.EIO, "the storage is away")
        self.clock.time += self.request_s
        if (found := self.at(path)) is None:
            raise FileNotFoundError(path)
        return found

    @staticmethod
    def _words(path):
        return [it for it in path.removeprefix("model://").split("/") if it]


fsspec.register_implementation("model", Bucket)

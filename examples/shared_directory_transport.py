"""A recovery transport of your own: the state travels through a directory that all hosts see.

    es.Manager(recovery_transport=SharedDirectory("/shared/transfers"))

docs/internals/recovery.md describes what a transport must do.
"""

import threading
from pathlib import Path

from everstep.errors import RecoveryFailed, StepInterrupted


class SharedDirectory:
    """The first donor writes the state to a file, the joiner reads it."""

    name = "shared-directory"

    def __init__(self, folder):
        self.folder = Path(folder)
        self.writers = {}

    def open(self, _place):
        return ""  # files are found by the transfer's key

    def offer(self, snapshot, transfers):
        if any(transfer.donors[0].rank == transfer.rank for transfer in transfers):
            key = transfers[0].key
            self.writers[key] = threading.Thread(
                target=self._write, args=(key, snapshot), daemon=True
            )
            self.writers[key].start()

    def _write(self, key, snapshot):
        digests = b""
        with open(self._path(key, "chunks"), "wb") as file:
            for index in range(snapshot.chunk_count):
                file.writelines(snapshot.chunk(index))
                digests += snapshot.digest(index)
                if snapshot.is_revoked:  # looked at after the last read of the chunk
                    return
        self._path(key, "manifest").write_bytes(snapshot.manifest_bytes)
        self._path(key, "partial").write_bytes(digests)
        self._path(key, "partial").rename(self._path(key, "digests"))

    def withdraw(self, key):
        for kind in ("manifest", "digests", "chunks"):
            self._path(key, kind).unlink(missing_ok=True)

    def fetch(self, transfer, arrival):
        return Reading(
            {kind: self._path(transfer.key, kind) for kind in ("manifest", "digests", "chunks")},
            arrival,
        )

    def close(self):
        for writer in self.writers.values():
            writer.join()

    def _path(self, key, kind):
        return self.folder / f"{key.replace('/', '-')}.{kind}"


class Reading:
    def __init__(self, paths, arrival):
        self.paths, self.arrival, self.aborted = paths, arrival, threading.Event()

    @property
    def report(self):
        return self.arrival.report

    def run(self):
        while not self.paths["digests"].exists():
            self._pause(0.01)
        try:
            self.arrival.begin(self.paths["manifest"].read_bytes())
            digests = self.paths["digests"].read_bytes()
            with open(self.paths["chunks"], "rb") as file:
                for index in range(self.arrival.chunk_count):
                    self._pause(0)
                    for piece in self.arrival.chunk(index):
                        file.readinto(piece)
                    if not self.arrival.landed(index, digests[8 * index : 8 * index + 8]):
                        raise RecoveryFailed(f"chunk {index} is damaged")
        except OSError as error:  # withdrawn
            raise RecoveryFailed(str(error)) from error
        return self.arrival.state()

    def _pause(self, seconds):
        if self.aborted.wait(seconds):
            raise StepInterrupted("aborted")

    def abort(self):
        self.aborted.set()

"""Emulators of Google's and Azure's storages, each with the bucket or container `bucket`.

The clients of both may ask a metadata service for credentials. So use them only in other processes,
and only within `namespaces.only_loopback()`.
"""

import base64
import contextlib
import dataclasses
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.fork_server import ROOT
from tests.support.waiting import wait_until

AZURITE = ROOT / "build/azurite/node_modules/.bin/azurite-blob"
# The namespace has no other server.
PORT = 10000
START_S = 120.0

_MAKE_CONTAINER = "import fsspec; fsspec.filesystem('abfs').mkdir('bucket')"


@dataclasses.dataclass(frozen=True)
class Emulator:
    # This is the URL of a bucket, with {} for its name.
    url: str
    environment: dict[str, str]
    # With these variables in addition, each request gets the status 403.
    without_permission: dict[str, str]


@contextlib.contextmanager
def google(folder: Path) -> Iterator[Emulator]:
    environment = {
        "STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{PORT}",
        "FSSPEC_GS": '{"token": "anon"}',
        "NO_GCE_CHECK": "true",
    }
    forbidden = {"STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{PORT}/forbidden"}
    with _running([sys.executable, "-m", __name__], {"PYTHONPATH": str(ROOT)}, folder):
        yield Emulator("gs://{}", environment, forbidden)


@contextlib.contextmanager
def azure(folder: Path) -> Iterator[Emulator]:
    assert AZURITE.exists(), "Azurite is missing: run `make extra-programs`"
    key, wrong_key = (base64.b64encode(it).decode() for it in (b"dummy", b"wrong"))

    def with_key(key):
        text = f"AccountName=account;AccountKey={key};BlobEndpoint=http://127.0.0.1:{PORT}/account"
        return {"AZURE_STORAGE_CONNECTION_STRING": text}

    options = "--disableTelemetry --inMemoryPersistence --skipApiVersionCheck --silent"
    command = [AZURITE, *options.split(), "--blobHost", "127.0.0.1", "--blobPort", str(PORT)]
    with _running(command, {"AZURITE_ACCOUNTS": f"account:{key}"}, folder):
        making = [sys.executable, "-c", _MAKE_CONTAINER]
        subprocess.run(making, env=os.environ | with_key(key), check=True, timeout=START_S)
        yield Emulator("abfs://{}@account.dfs.core.windows.net", with_key(key), with_key(wrong_key))


@contextlib.contextmanager
def _running(command, environment, folder):
    assert [name for _, name in socket.if_nameindex()] == ["lo"]

    def is_listening():
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", PORT)) == 0

    with subprocess.Popen(command, cwd=folder, env=os.environ | environment) as process:
        try:
            wait_until(lambda: process.poll() is not None or is_listening(), START_S)
            assert process.poll() is None
            yield
        finally:
            process.kill()


def _serve_google() -> None:
    import functools
    import http.server

    from gcp_storage_emulator.handlers.buckets import create_bucket
    from gcp_storage_emulator.server import RequestHandler
    from gcp_storage_emulator.storage import Storage

    class Handler(RequestHandler):
        def parse_request(self):
            if not super().parse_request():
                return False
            if self.path.startswith("/forbidden"):
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                self.send_error(
                    403, explain="The caller does not have storage.objects.create access"
                )
                return False
            # gcsfs sends an upload's pieces with POST. Google takes that, and the emulator only PUT.
            if self.command == "POST" and "upload_id=" in self.path:
                self.command = "PUT"
            return True

    storage = Storage(use_memory_fs=True)
    create_bucket("bucket", storage)
    server = http.server.HTTPServer(
        ("127.0.0.1", PORT), functools.partial(Handler, storage), bind_and_activate=False
    )
    server.request_queue_size = 128
    server.server_bind()
    server.server_activate()
    server.serve_forever()


if __name__ == "__main__":
    _serve_google()

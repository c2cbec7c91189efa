"""An S3 server on loopback, with the bucket `bucket`. It is moto, in a process of its own.

For clients with the key `job`, the bucket allows only four calls: create once, list, read and
delete. Uploads of a checkpoint's files wait while the file `hold` exists in the server's folder, and
are then lost. Like Cloudflare R2, it completes only uploads whose parts have one size.
"""

import asyncio
import collections
import contextlib
import gc
import logging
import os
import re
import subprocess
import sys
import time
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

import fsspec
import fsspec.asyn

from everstep.storage.buckets.process import SHARED_PROCESS
from tests.support.fork_server import ROOT

BUCKET = "bucket"


class S3Server:
    def __init__(self, folder: Path, host: str, port: int) -> None:
        self.endpoint = f"http://{host}:{port}"
        self._host = host
        self.hold = folder / "hold"
        # The server creates this file when it holds an upload.
        self.held = folder / "held"
        self._refused = folder / "refused"
        # The keys in this file have expired.
        self.expired = folder / "expired"
        # While this file exists, a download of a range that begins within the file is cut short,
        # unless the file lists it. The server adds each range that is asked for.
        self.cut = folder / "cut"

    @property
    def refused(self) -> list[str]:
        """The requests that have tried to copy an object, or to overwrite one that has data."""
        return self._refused.read_text().splitlines() if self._refused.exists() else []

    def environment(self, key: str = "job") -> dict[str, str]:
        """Return the variables with which a client uses this server, and no other address."""
        return {
            **dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"), self.endpoint),
            **dict.fromkeys(("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"), os.devnull),
            **dict.fromkeys(("NO_PROXY", "no_proxy"), self._host),
            "AWS_ACCESS_KEY_ID": key,
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }


@contextlib.contextmanager
def running(folder: Path, host: str = "127.0.0.1") -> Iterator[S3Server]:
    """Start a server. An emulated cluster passes an address of its own network namespace."""
    command = [sys.executable, "-m", __name__, str(folder), host]
    environment = os.environ | {"AWS_EC2_METADATA_DISABLED": "true"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, env=environment, **pipes) as process:
        try:
            yield S3Server(folder, host, int(process.stdout.readline()))
        finally:
            process.kill()


def end_clients() -> None:
    """Forget this process's S3 clients, and end the thread on which fsspec runs them."""
    SHARED_PROCESS.close()
    fsspec.get_filesystem_class("s3").clear_instance_cache()
    gc.collect()
    loop, thread = fsspec.asyn.get_loop(), fsspec.asyn.iothread[0]
    asyncio.run_coroutine_threadsafe(loop.shutdown_default_executor(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
    fsspec.asyn.reset_lock()


def _serve(folder: Path, host: str) -> None:
    import threading

    from moto.server import DomainDispatcherApplication, create_backend_app
    from werkzeug.serving import make_server
    from werkzeug.test import Client

    moto = DomainDispatcherApplication(lambda _: create_backend_app("s3"))
    moto.get_backend_for_host = lambda _: "s3"
    with_data = set()
    part_sizes = collections.defaultdict(dict)

    def refuse(request, respond, code):
        request["wsgi.input"].read(int(request.get("CONTENT_LENGTH") or 0))
        respond("400 Bad Request", [("Content-Type", "application/xml")])
        return [f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()]

    def has_unequal_parts(request, method, query):
        fields = dict(urllib.parse.parse_qsl(query))
        sizes = part_sizes[fields.get("uploadId")]
        if method == "PUT" and "partNumber" in fields:
            size = request.get("HTTP_X_AMZ_DECODED_CONTENT_LENGTH") or request["CONTENT_LENGTH"]
            sizes[int(fields["partNumber"])] = int(size)
        if method != "POST" or len(sizes) < 2:
            return False
        *others, last = (sizes[number] for number in sorted(sizes))
        return len(set(others)) > 1 or last > others[0]

    def is_cut(request):
        wanted = request.get("HTTP_RANGE", "bytes=0-")
        if wanted.startswith("bytes=0-") or not (folder / "cut").exists():
            return False
        is_first = wanted not in (folder / "cut").read_text().split()
        with (folder / "cut").open("a") as file:
            print(wanted, file=file)
        return is_first

    def application(request, respond):
        method, path, query = (
            request[it] for it in ("REQUEST_METHOD", "PATH_INFO", "QUERY_STRING")
        )
        is_job = "Credential=job/" in request.get("HTTP_AUTHORIZATION", "")
        expired = (folder / "expired").read_text().split() if (folder / "expired").exists() else []
        if any(f"Credential={key}/" in request.get("HTTP_AUTHORIZATION", "") for key in expired):
            return refuse(request, respond, "ExpiredToken")
        if has_unequal_parts(request, method, query):
            return refuse(request, respond, "InvalidPart")
        if is_cut(request):
            return [b"".join(moto(request, respond))[:-1]]
        is_upload = is_job and method == "PUT" and re.search(r"step-.*\.(bin|jsonl)$", path)
        if is_upload and (folder / "hold").exists():
            (folder / "held").touch()
            while (folder / "hold").exists():
                time.sleep(0.01)
            respond("503 Service Unavailable", [])
            return []
        creates = (method == "PUT" and not query) or (method == "POST" and "uploadId" in query)
        if is_job and ("HTTP_X_AMZ_COPY_SOURCE" in request or (creates and path in with_data)):
            with (folder / "refused").open("a") as file:
                print(method, path, file=file)
            respond("403 Forbidden", [])
            return []
        if creates and int(request.get("CONTENT_LENGTH") or 0):
            with_data.add(path)
        elif method == "DELETE" and not query:
            with_data.discard(path)
        return moto(request, respond)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server(host, 0, application, threaded=True)
    assert Client(application).put(f"/{BUCKET}").status_code == 200
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_port, flush=True)
    # This returns when the caller is gone, however it has ended.
    sys.stdin.read()


if __name__ == "__main__":
    _serve(Path(sys.argv[1]), sys.argv[2])

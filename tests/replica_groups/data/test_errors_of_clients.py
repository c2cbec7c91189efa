"""What real clients raise for an outage is transient, and what they raise for a missing file is not.

Each client reads from a server of this test's own, directly and in a DataLoader's worker.
"""

import http.server
import os
import threading
import traceback

import pytest

from everstep.core.error_kinds import ErrorKind, classify_error
from tests.support.kit.exceptions import raised_by, raised_in_worker
from tests.support.kit.forks import Forked
from tests.support.ports import reserved_port

pytestmark = pytest.mark.extra

S3_CODES = {404: "NoSuchKey", 429: "SlowDown", 503: "ServiceUnavailable"}
KEYS = {"key": "test", "secret": "test"}


class Server(http.server.BaseHTTPRequestHandler):
    """Answers with its server's status. Without one it closes the connection."""

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        status = self.server.status
        if status is None:
            return
        body = f"<Error><Code>{S3_CODES[status]}</Code><Message>no</Message></Error>".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Retry-After", "0")
        if status == 404:
            self.send_header("X-Error-Code", "EntryNotFound")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_HEAD = do_POST = answer  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def url(fault):
    if fault == "refused":
        with reserved_port() as port:
            yield f"http://127.0.0.1:{port}"
        return
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server) as server:
        server.status = None if fault == "dropped" else fault
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def by_hubs_download(url, folder):
    from huggingface_hub import hf_hub_download

    hf_hub_download("us/rows", "0.jsonl", endpoint=url, cache_dir=folder, token=False)


def by_hubs_file_system(url, _):
    from huggingface_hub import HfFileSystem

    HfFileSystem(endpoint=url, token=False).cat_file("datasets/us/rows/0.jsonl")


def by_boto3(url, folder):
    import boto3
    import botocore.config

    config = botocore.config.Config(retries={"total_max_attempts": 1}, region_name="us-east-1")
    keys = {"aws_access_key_id": "test", "aws_secret_access_key": "test"}
    client = boto3.client("s3", endpoint_url=url, config=config, **keys)
    # torch cannot pass on the NoSuchKey of `get_object`, whose class is made at run time.
    client.download_file("rows", "0.jsonl", str(folder / "0.jsonl"))


def by_fsspec(url, _):
    import fsspec

    with fsspec.open(f"{url}/0.jsonl", skip_instance_cache=True) as file:
        file.read()


def by_s3fs(url, _):
    import s3fs

    once = {"retries": {"total_max_attempts": 1}, "region_name": "us-east-1"}
    files = s3fs.S3FileSystem(
        endpoint_url=url, config_kwargs=once, skip_instance_cache=True, **KEYS
    )
    files.retries = 1
    files.cat_file("rows/0.jsonl")


def by_pyarrow(url, _):
    import pyarrow.fs

    files = pyarrow.fs.S3FileSystem(
        access_key="test",
        secret_key="test",
        region="us-east-1",
        endpoint_override=url,
        retry_strategy=pyarrow.fs.AwsStandardS3RetryStrategy(max_attempts=1),
    )
    files.open_input_file("rows/0.parquet")


def by_requests(url, _):
    import requests

    requests.get(f"{url}/0.jsonl", timeout=60).raise_for_status()


CLIENTS = [
    *(by_hubs_download, by_hubs_file_system, by_boto3),
    *(by_fsspec, by_s3fs, by_pyarrow, by_requests),
]


def classify_read_error(raised, read, url, folder, pipe):
    """Run in a process of its own, since the clients leave threads behind."""
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "NO_PROXY": "*", "no_proxy": "*"}
    # The server is ours, so the machine's own timeout for the hub does not apply.
    os.environ.pop("HF_HUB_ETAG_TIMEOUT", None)
    error = raised(lambda: read(url, folder))
    pipe.send((classify_error(error), "".join(traceback.format_exception(error))))


@pytest.mark.parametrize("raised", [raised_in_worker, raised_by])
@pytest.mark.parametrize("fault", [404, 429, 503, "dropped", "refused"])
@pytest.mark.parametrize("read", CLIENTS)
def test_only_a_missing_file_is_certain(read, fault, raised, url, tmp_path):
    with Forked(classify_read_error, raised, read, url, tmp_path) as process:
        kind, text = process.receive()
    assert kind is (ErrorKind.BAD_DATA if fault == 404 else ErrorKind.TRANSIENT), text


def damaged_parquet(path, damage):
    import pyarrow
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table({"x": range(1000)}), path)
    path.write_bytes(damage(path.read_bytes()))
    pyarrow.parquet.read_table(path, use_threads=False)


@pytest.mark.parametrize("raised", [raised_in_worker, raised_by])
@pytest.mark.parametrize(
    ("damage", "kind"),
    [
        (lambda it: it[:-20], ErrorKind.TRUNCATED),
        (lambda it: it[:4] + b"\xff" * 99 + it[103:], ErrorKind.BAD_DATA),
    ],
    ids=["cut short", "overwritten"],
)
def test_a_damaged_parquet_file_is_told_from_an_outage(damage, kind, raised, tmp_path):
    error = raised(lambda: damaged_parquet(tmp_path / "0.parquet", damage))
    assert classify_error(error) is kind, repr(error)

"""Checkpoints on S3: s3fs against moto, on this machine."""

import asyncio
import gc
import logging

import fsspec
import fsspec.asyn
import pytest
import torch
import torch.distributed.checkpoint as dcp

import everstep as es
from everstep.train.checkpoints.storage import S3_ENTRIES_MAX
from tests.train.checkpoints.starts import Starts
from tests.train.checkpoints.training import Drifting, Training, make_net, same, wait_for_saves

pytestmark = pytest.mark.extra


@pytest.fixture(scope="module", autouse=True)
def _end_threads_of_fsspec():
    yield
    gc.collect()
    loop, thread = fsspec.asyn.get_loop(), fsspec.asyn.iothread[0]
    asyncio.run_coroutine_threadsafe(loop.shutdown_default_executor(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()
    fsspec.asyn.reset_lock()


@pytest.fixture
def s3(monkeypatch):
    """A server with the empty bucket `bucket`. Nothing asks any other address."""
    import s3fs
    from moto.moto_api._internal.models import moto_api_backend
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    environment = {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ENDPOINT_URL_S3": endpoint,
        "FSSPEC_S3_ENDPOINT_URL": endpoint,
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": "/dev/null",
        "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
        "NO_PROXY": "127.0.0.1",
        "no_proxy": "127.0.0.1",
    }
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setitem(fsspec.config.conf, "s3", {"endpoint_url": endpoint})
    files = s3fs.S3FileSystem(endpoint_url=endpoint, use_listings_cache=False)
    files.mkdir("bucket")
    yield files
    moto_api_backend.reset()
    s3fs.S3FileSystem.clear_instance_cache()
    server.stop()


def steps_in(s3, folder):
    return sorted(int(name.rpartition("-")[2]) for name in s3.ls(folder) if "/step-" in name)


@pytest.mark.parametrize("folder", ["bucket/run", "bucket", "bucket/a b/[7]/"])
def test_a_job_begins_in_a_folder_that_is_not_there_and_goes_on_from_it(s3, folder):
    url = f"s3://{folder}"
    net = Training(url, every_steps=2, keep=2).run(7, after_step=wait_for_saves)
    assert steps_in(s3, folder) == [6, 7]
    assert same(Training(url).run(7), net)


def test_torch_reads_it_from_there(s3):
    net = Training("s3://bucket/run").run(1)
    copy = make_net()
    dcp.load({"model": copy.state_dict()}, checkpoint_id="s3://bucket/run/step-1")
    assert same(copy, net)


def test_a_file_of_several_parts_comes_back_whole(s3):
    net = Drifting("s3://bucket/run").run(1, torch.nn.Linear(4096, 4096))
    assert same(Drifting("s3://bucket/run").run(1, torch.nn.Linear(4096, 4096)), net)


@pytest.mark.parametrize("damage", [lambda data: data[:-999], lambda data: data[::-1]])
def test_a_damaged_object_is_passed_over(s3, caplog, damage):
    nets = {step: Drifting("s3://bucket/run").run(step) for step in (1, 2)}
    data = "bucket/run/step-2/__0_0.distcp"
    s3.pipe_file(data, damage(s3.cat_file(data)))
    assert same(Drifting("s3://bucket/run").run(0), nets[1])
    assert "s3://bucket/run/step-2 is damaged" in caplog.text


def test_a_job_whose_folder_was_taken_over_saves_into_a_subfolder(s3):
    net = Drifting("s3://bucket/run").run(
        1, after_step=lambda _: s3.pipe_file("bucket/run/.owner-2-abc-0", b"")
    )
    (subfolder,) = s3.glob("bucket/run/job-*")
    assert same(Drifting(f"s3://{subfolder}").run(0), net)


def test_a_bucket_that_is_not_there_is_an_error_and_is_not_made(s3):
    with pytest.raises(es.ConfigError, match="cannot be written to s3://buckte/run"):
        Drifting("s3://buckte/run").run(1)
    assert s3.ls("") == ["bucket"]


def test_a_folder_with_too_many_entries_is_refused_without_listing_them_all(s3):
    from moto.core import DEFAULT_ACCOUNT_ID
    from moto.s3.models import s3_backends

    store = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
    for number in range(S3_ENTRIES_MAX + 1):
        store.put_object("bucket", f"data/{number}.jpg", b"")
    with pytest.raises(es.ConfigError, match="s3://bucket/data has more than 10,000 entries"):
        Drifting("s3://bucket/data").run(1)


def test_real_groups_of_several_ranks_save_there_and_go_on(s3, spawn):
    starts = Starts(spawn, "s3://bucket/run")
    for steps, groups, ranks in [(6, 2, 2), (12, 2, 1)]:
        assert starts.run(steps, groups=groups, ranks=ranks) == 0, starts.log
        assert (starts.began_at, starts.last_saved) == (steps - 6, steps)

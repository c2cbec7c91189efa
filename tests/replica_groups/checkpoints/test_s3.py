"""Checkpoints on S3: s3fs against moto, on this machine."""

import json
import logging
import signal

import fsspec
import pytest
import torch
import torch.distributed.checkpoint as dcp

import everstep as es
from everstep.storage.file_system import S3_ENTRIES_MAX
from tests.replica_groups.checkpoints.faulty import hooked_s3
from tests.replica_groups.checkpoints.starts import START_S, Starts
from tests.replica_groups.checkpoints.training import (
    Drifting,
    Training,
    diverge,
    make_net,
    same,
    wait_for_saves,
)
from tests.support.kit.agents import ROOT
from tests.support.s3_server import end_clients

pytestmark = pytest.mark.extra


@pytest.fixture(scope="module", autouse=True)
def _end_threads_of_fsspec():
    yield
    end_clients()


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
def test_a_job_begins_in_a_folder_that_is_not_there_and_resumes_from_it(s3, folder):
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
def test_a_damaged_object_is_skipped(s3, caplog, damage):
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


def test_real_groups_of_several_ranks_save_there_and_resume(s3, spawn, tmp_path):
    starts = Starts(spawn, tmp_path, "s3://bucket/run")
    for steps, groups, ranks in [(6, 2, 2), (12, 2, 1)]:
        assert starts.run(steps, groups=groups, ranks=ranks) == 0, starts.log
        assert (starts.began_at, starts.last_saved) == (steps - 6, steps)


# ---- the parts of uploads that were never completed

# The script is killed when the parts of its data file for step 2 are on S3.
KILLED = """
import os, signal, torch
from tests.replica_groups.checkpoints.faulty import hooked_s3
from tests.replica_groups.checkpoints.training import Drifting

def kill(method):
    if method == "complete_multipart_upload":
        os.kill(os.getpid(), signal.SIGKILL)

with hooked_s3(kill):
    Drifting("s3://bucket/run").run(2, torch.nn.Linear(4096, 4096))
"""


def open_uploads(s3):
    return sorted(upload["Key"] for upload in s3.list_multipart_uploads("bucket"))


def begin_upload(s3, key):
    s3.call_s3("create_multipart_upload", Bucket="bucket", Key=key)


def begin_save(s3, step, **changes):
    """Do what another group of the job that saved step 1 does first, when it saves `step`."""
    (proof,) = (json.loads(s3.cat_file(it)) for it in s3.glob("bucket/run/step-1/everstep-*.json"))
    intent = {"version": 1, "job": proof["job"], "history": proof["history"], "tensors": {}}
    s3.pipe_file(
        f"bucket/run/step-{step}/everstep-abc.begun.json", json.dumps(intent | changes).encode()
    )
    begin_upload(s3, f"run/step-{step}/__0_0.distcp")


@pytest.mark.parametrize("ends_at", [2, 3], ids=["saves that step again", "goes past it"])
def test_the_next_checkpoint_aborts_the_upload_of_a_save_that_was_killed(s3, spawn, ends_at):
    Drifting("s3://bucket/run").run(1, torch.nn.Linear(4096, 4096))
    killed = spawn(["-c", KILLED], env={"PYTHONPATH": str(ROOT)})
    assert killed.wait(START_S) == -signal.SIGKILL, killed.output()
    assert open_uploads(s3) == ["run/step-2/__0_0.distcp"]
    Drifting("s3://bucket/run").run(ends_at, torch.nn.Linear(4096, 4096))
    assert open_uploads(s3) == []


def test_an_upload_stays_until_this_job_has_made_it_needless(s3):
    not_ours = ("run/step-1/mine.bin", "run/job-1/step-1/__0_0.distcp", "run2/step-1/.metadata")
    # For each upload: the newest checkpoint at the time when it was last seen open.
    last_seen = {}
    with es.Manager() as manager:
        es.Checkpointer(manager, "s3://bucket/run", every_steps=1)
        for step in manager.steps(7):
            manager.start_step()
            wait_for_saves()
            if step == 1:
                begin_save(s3, 2)
                begin_save(s3, 3, job="another")
                begin_save(s3, 9)
                for key in not_ours:
                    begin_upload(s3, key)
            last_seen |= dict.fromkeys(open_uploads(s3), step)
            assert manager.should_commit()
    assert last_seen["run/step-2/__0_0.distcp"] == 2, "another group may be saving the same step"
    assert last_seen["run/step-3/__0_0.distcp"] == 5, "another job's goes with the step's files"
    assert open_uploads(s3) == sorted([*not_ours, "run/step-9/__0_0.distcp"])


def test_an_upload_whose_other_files_are_gone_is_aborted_in_time(s3):
    begin_upload(s3, "run/step-1/__0_0.distcp")
    Drifting("s3://bucket/run", keep=2).run(2)
    assert open_uploads(s3) == ["run/step-1/__0_0.distcp"], "it may be another job's"
    Drifting("s3://bucket/run", keep=2).run(3)
    assert open_uploads(s3) == []


@pytest.fixture
def forbidden(s3):
    """A set of S3's methods, which the client then refuses as a bucket's policy would."""
    methods = set()

    def check(method):
        if method in methods:
            raise PermissionError("Access Denied")

    with hooked_s3(check):
        yield methods


def test_a_save_that_fails_aborts_its_own_upload(s3, forbidden, caplog):
    forbidden.add("upload_part")
    Drifting("s3://bucket/run").run(1, torch.nn.Linear(4096, 4096))
    assert "the checkpoint of step 1 was not written" in caplog.text
    assert open_uploads(s3) == []


@pytest.mark.parametrize("method", ["list_multipart_uploads", "abort_multipart_upload"])
def test_without_the_right_to_abort_uploads_the_job_prunes_and_says_so_once(
    s3, forbidden, caplog, method
):
    begin_upload(s3, "run/step-1/__1_0.distcp")
    forbidden.add(method)
    Drifting("s3://bucket/run", every_steps=1, keep=1).run(4, after_step=wait_for_saves)
    assert steps_in(s3, "bucket/run") == [4]
    assert caplog.text.count("AbortIncompleteMultipartUpload") == 1


def test_a_job_on_s3_skips_nan_and_is_rolled_back(s3, rollback):
    training = Drifting("s3://bucket/run", every_steps=2, keep=1, keep_every=4)
    diverge(training, at=7, steps=10)
    training.run(0)
    assert training.began_at == 6
    assert rollback(4, "--folder", "s3://bucket/run").code == 0
    assert s3.glob("bucket/run/step-*") == ["bucket/run/step-4"]
    aside = Drifting("s3://bucket/run/set-aside-1")
    aside.run(0)
    training.run(0)
    assert (training.began_at, aside.began_at) == (4, 6)

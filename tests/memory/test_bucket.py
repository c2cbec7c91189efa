"""With `directory="s3://..."` or a mounted bucket, the next job continues too."""

import contextlib
import os
import random
import shutil
import signal
import subprocess
import time

import fsspec
import pytest

import everstep as es
from everstep.storage.buckets.pieces import PIECE_BYTES_MIN
from everstep.storage.directory import Directory, find_checkpoint
from everstep.storage.file_system import WriteCanceled
from everstep.storage.names import folder_name
from everstep.storage.pruning import Pruner
from tests.memory.jobs import spans
from tests.memory.stored_jobs import HALT, script
from tests.memory.stored_states import at, steps, store
from tests.memory.tiny_jobs import DEADLINE_S, folders
from tests.support import proc, s3_server
from tests.support.waiting import wait_until

TWO_RANKS = "--nproc-per-node 2"


@pytest.mark.soak(release=True)
def test_a_limit_for_each_job_is_named_once_a_job_makes_no_progress(job, url):
    source = f"""
    tiny, used = Tiny(directory={url!r}), 0
    for _ in tiny.memory.steps(8):
        tiny.train()
        used += 1
        if used == 5:
            break
    """
    job(source).wait()

    assert 'pass ignore=["used"]' in job(source).wait(90).log
    assert "step-4" in folders(url)


def test_a_job_continues_from_a_bucket_that_forbids_overwriting_and_copying(job, url, tmp_path):
    # A Path has only one of the two slashes.
    source = script(HALT).replace("'kept'", f"Path({url!r})")
    first = job(source, options=TWO_RANKS).until_halted()
    first.agent.kill(signal.SIGTERM)
    first.wait(92)
    second = job(source, options=TWO_RANKS).wait()

    assert first.steps + second.steps == spans((1, 12))
    assert es.MemoryCheckpointer.read(url)["model"]["weight"].mean() == 12
    assert folders(url) == ["step-12-final", "step-5"]
    assert not (tmp_path / "s3:").exists()


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    ("directory", "message"),
    [
        ("s3://buckte/run", "bucket does not exist"),
        pytest.param("nosuch://bucket/run", "Protocol not known", marks=pytest.mark.soak),
        pytest.param("memory://run", "`everstep run` cannot", marks=pytest.mark.soak),
    ],
)
def test_a_url_that_cannot_work_ends_the_job_without_a_restart(job, url, directory, message):
    run = job(script(directory=directory, setup="say('began', 1)"), options="--max-restarts 3")

    assert message in run.wait(90).log
    assert (run.said("began"), run.steps) == (["1"], [])
    assert fsspec.filesystem("s3").ls("") == [s3_server.BUCKET]


@pytest.mark.soak(release=True)
def test_a_large_part_comes_back_whole_and_by_range(url):
    data = random.randbytes(2 * PIECE_BYTES_MIN + 5)
    store(url, at(1), data=data)
    directory, checkpoint = find_checkpoint(url)
    part = directory.open_part(checkpoint, checkpoint.rank_part(0))
    part.read_range(PIECE_BYTES_MIN - 3, memoryview(target := bytearray(7)))

    assert part.map() == data
    assert target == data[PIECE_BYTES_MIN - 3 :][:7]


def test_an_interrupted_upload_leaves_neither_an_object_nor_pieces_that_are_billed(url):
    directory = Directory(url)

    def canceled():
        yield bytes(PIECE_BYTES_MIN + 1)
        raise WriteCanceled

    with pytest.raises(WriteCanceled):
        directory.storage.create("step-1/data", canceled, 2 * PIECE_BYTES_MIN)
    assert (directory.storage.names(), directory.storage.uploads("")) == (set(), [])

    # An agent that is killed cannot abort its upload.
    for step in (1, 3):
        key = f"{url.rpartition('/')[2]}/{folder_name(at(step))}/rank-0.0123abcd.bin"
        fsspec.filesystem("s3").call_s3("create_multipart_upload", Bucket=s3_server.BUCKET, Key=key)
    store(url, at(2))
    Pruner(directory=directory, keep=2, job="a", first_generation=2).delete_old(at(2))
    assert [it.name[:6] for it in directory.storage.uploads("step-")] == ["step-3"]


@pytest.mark.soak
def test_a_chain_of_jobs_that_end_at_random_moments_has_the_undisturbed_weights(
    job, url, server, tmp_path
):
    def source(stop, directory):
        return f"""
            torch.manual_seed(RANK)
            t = Tiny(directory={directory!r}, write_every_s=0.2)
            for step in t.memory.steps({stop}):
                t.train(torch.rand(1).item())
                if os.path.exists("crash"): die()
                time.sleep({0.02 if directory else 0})
            t.finish()
        """

    draw = random.Random(0)
    stored = 0
    for _ in range(49):
        run = job(source(10**6, url), options=TWO_RANKS)
        run.until(lambda run=run: run.steps)
        assert run.steps[0] == stored + 1
        time.sleep(draw.uniform(0, 0.8))
        how = draw.choice(["stop"] * 4 + ["worker", "worker", "kill", "kill in mid-write"])
        processes = [it.pid for it in proc.descendants(run.agent.pid)]
        if how == "stop":
            run.agent.kill(signal.SIGTERM)
            assert run.wait(92).steps[-1] == find_checkpoint(url)[1].id.step
        elif how == "worker":
            (tmp_path / "crash").touch()
            run.wait(1)
            (tmp_path / "crash").unlink()
        else:
            if how == "kill in mid-write":
                server.held.unlink(missing_ok=True)
                server.hold.touch()
                run.until(server.held.exists)
            run.agent.kill()
            for pid in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            run.agent.wait(DEADLINE_S)
            server.hold.unlink(missing_ok=True)
        complete = Directory(url).listing().resumable
        assert not stored or complete[0].id.step >= stored
        stored = complete[0].id.step if complete else 0

    last = job(source(stored + 100, url), options=TWO_RANKS).wait()
    undisturbed = job(source(stored + 100, None), options=TWO_RANKS).wait()
    assert last.steps == spans((stored + 1, stored + 100))
    assert last.said("weight") == undisturbed.said("weight")
    assert len(steps(url)) == 2


@pytest.fixture
def mounted(server, url, tmp_path):
    """The directory of `url`, in a mount of the bucket."""
    assert shutil.which("s3fs"), "the program s3fs is missing: run `make extra-programs`"
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("this user cannot mount a FUSE file system")
    (point := tmp_path / "mount").mkdir()
    options = f"url={server.endpoint},use_path_request_style,endpoint=us-east-1"
    environment = os.environ | server.environment("mount")
    environment |= {"AWSACCESSKEYID": "mount", "AWSSECRETACCESSKEY": "dummy"}
    command = ["s3fs", s3_server.BUCKET, point, "-f", "-o", options]
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: os.path.ismount(point) or process.poll() is not None, DEADLINE_S)
            assert os.path.ismount(point)
            yield point / tmp_path.name
        finally:
            # It unmounts as it exits.
            process.terminate()


@pytest.mark.extra
def test_jobs_on_a_mounted_bucket_and_on_its_url_continue_each_other(job, url, mounted):
    def run_until(step, directory):
        source = script(f"if step == {step}: die()", directory=str(directory))
        return job(source, options=TWO_RANKS).wait(1).steps

    assert [run_until(step, mounted)[0] for step in (2, 4, 6)] == [1, 3, 5]
    assert folders(url) == ["step-4", "step-6"]
    assert job(script(directory=url), options=TWO_RANKS).wait().steps == spans((7, 12))

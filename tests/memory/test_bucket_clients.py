"""A bucket's client gets renewed keys, stays out of the training process, and survives a stop."""

import contextlib
import os
import random
import shutil
import signal
import threading

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem

from everstep.core.url_logins import without_login
from everstep.link.discovery.nodes_file import NodesFile, NodesFileFailed
from everstep.storage.buckets.pieces import PIECE_BYTES_MAX, piece_bytes
from everstep.storage.directory import Directory, find_checkpoint
from everstep.storage.file_system import RANGE_BYTES, RETRY_S, Storage
from everstep.storage.names import folder_name
from everstep.storage.pruning import Pruner
from tests.memory.stored_jobs import script
from tests.memory.stored_states import at, store
from tests.memory.tiny_jobs import DEADLINE_S, folders
from tests.support import proc
from tests.support.waiting import wait_until

# These weights have 36 MB, so the agent starts a client process for them.
LARGE = 9_000_000


def client_processes(parent):
    children = (it for it in proc.descendants(parent) if it.parent == parent)
    return [it for it in children if "buckets.server" in proc.command_line(it.pid)]


# ---- credentials


@pytest.fixture
def use_key(url, tmp_path, monkeypatch):
    """Return a function that puts a key into the credentials file. There is no other, and none yet."""
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))

    def use(key):
        text = f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy\n"
        (tmp_path / "new-keys").write_text(text)
        (tmp_path / "new-keys").replace(tmp_path / "keys")

    return use


@pytest.mark.soak(release=True)
def test_a_job_writes_with_renewed_keys_once_the_first_have_expired(job, url, server, use_key):
    use_key("agents-first")
    run = job(script("if step == 2: t.halt()", stop=6, directory=url, keep_every=2))
    run.until_halted().until_logged("wrote")
    use_key("second")
    server.expired.write_text("agents-first")
    (run.folder / "halt").unlink()

    assert "WARNING" not in run.wait().log
    assert folders(url) == ["step-2", "step-4", "step-6-final"]


def test_a_checkpointer_and_the_list_of_nodes_get_renewed_keys_too(url, server, use_key):
    use_key("first")
    storage = Storage(url, RETRY_S)
    storage.put("before", b"")
    nodes = NodesFile(f"{url}/nodes", "job", "node0:1")
    nodes.write(("node0:1",))
    use_key("second")
    server.expired.write_text("first")

    storage.put("after", b"")
    assert storage.names() == {"before", "after", "nodes"}
    with pytest.raises(NodesFileFailed):
        nodes.read()
    assert nodes.read() == ("node0:1",)


@pytest.mark.soak(release=True)
def test_a_job_waits_for_credentials_that_its_worker_or_its_agent_lacks(job, url, use_key):
    # The agent has a file of its own, which is still missing while the worker checks the storage.
    setup = "os.environ['AWS_SHARED_CREDENTIALS_FILE'] += '-of-worker'"
    run = job(script(stop=2, directory=url, setup=setup))
    run.until_logged("Unable to locate credentials. Trying again for 60 s")
    use_key("job")
    (run.folder / "keys").rename(run.folder / "keys-of-worker")
    threading.Timer(5, use_key, ["job"]).start()

    assert run.wait().steps == [1, 2]


@pytest.mark.soak
@pytest.mark.parametrize("setup", ["pass", "os.environ.update(KEYS)"], ids=["worker", "agent"])
def test_a_job_that_never_gets_credentials_ends_with_code_90(job, url, use_key, setup):
    keys = {"AWS_ACCESS_KEY_ID": "job", "AWS_SECRET_ACCESS_KEY": "dummy"}
    run = job(script(directory=url, setup=setup.replace("KEYS", repr(keys)))).wait(90)

    assert "Unable to locate credentials" in run.log
    assert not run.steps


# ---- the training process


def test_the_training_process_has_no_client_and_its_own_settings_apply(job, url, server):
    source = f"""
        import fsspec, threading
        fsspec.config.conf["s3"] = {{"endpoint_url": {server.endpoint!r}}}
        os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL_S3"] = "http://127.0.0.1:1"
        t = Tiny(directory={url!r})
        for step in t.memory.steps(4):
            t.train()
            if step == 2 and once("die"):
                die()
        say("read", es.MemoryCheckpointer.read({url!r} + "/" + sys.argv[1])["progress"])
        threads = [it.name for it in threading.enumerate() if "fsspec" in it.name]
        say("clients", threads, "s3fs" in sys.modules)
    """
    job(source).wait(1)
    run = job(source, find_checkpoint(url)[1].folder).wait()

    assert (run.steps, run.said("read")) == ([3, 4], ["{'step': 2}"])
    assert run.said("clients") == ["[] False"]


def test_settings_that_no_other_process_can_have_keep_the_client_here(url, monkeypatch):
    from aiobotocore.session import AioSession

    session, calls = AioSession(), []
    session.register("before-call.s3", lambda model, **_: calls.append(model.name))
    monkeypatch.setitem(fsspec.config.conf, "s3", {"session": session})

    assert Directory(url).storage.names() == set()
    assert calls == ["ListObjectsV2"]


# ---- the agent's client processes


def test_an_agent_starts_a_process_only_for_a_large_file(spawn, url):
    source = """if True:
        import sys
        from everstep.storage.directory import Directory

        storage = Directory(sys.argv[1], has_own_client=True).storage
        storage.create_empty("heartbeat")
        sys.addaudithook(lambda name, _: name == "subprocess.Popen" and print("process"))
        for name, size in [("small", 32 << 20), ("large", 33 << 20)]:
            storage.create_empty(f"{name}-heartbeat")
            storage.create(name, lambda: [bytes(size)], size)
            print(name, storage.size(name) == size)
    """
    process = spawn(["-c", source, url])

    assert process.wait(DEADLINE_S) == 0, process.output()
    assert process.stdout_path.read_text().splitlines() == ["small True", "process", "large True"]


@contextlib.contextmanager
def in_mid_write(job, url, server):
    """Yield a job that has stored step 2, and whose client process is writing step 4."""
    body = "if step in (2, 4): t.halt(f'halt-{step}')"
    run = job(script(body, width=LARGE, directory=url, keep_every=2), options="--no-standby")
    run.until_halted("halt-2").until_logged("wrote")
    server.held.unlink(missing_ok=True)
    server.hold.touch()
    try:
        (run.folder / "halt-2").unlink()
        run.until_halted("halt-4").until(lambda: client_processes(run.agent.pid))
        yield run
    finally:
        server.hold.unlink()


@pytest.mark.cold
def test_a_write_survives_a_stop_that_signals_every_process(job, url, server):
    with in_mid_write(job, url, server) as run:
        (writer,) = client_processes(run.agent.pid)
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP):
            os.kill(writer.pid, number)
        for each in [run.agent, *proc.descendants(run.agent.pid)]:
            os.kill(each.pid, signal.SIGTERM)
        run.until(lambda: 5 in run.steps)
        assert proc.is_same_alive(writer)

    run.wait(92)
    assert folders(url) == ["step-2", "step-4", "step-5"]


@pytest.mark.soak(release=True)
def test_an_agent_that_is_killed_in_mid_write_leaves_no_process_and_no_damage(
    job, url, server, everstep
):
    with in_mid_write(job, url, server) as run:
        run.until(server.held.exists)
        processes = proc.descendants(run.agent.pid)
        run.agent.kill()
        wait_until(lambda: not any(map(proc.is_same_alive, processes)), DEADLINE_S)

    assert "complete, kept, verified" in everstep("checkpoints", url, "--verify")
    assert [it.id.step for it in Directory(url).listing().resumable] == [2]


# ---- pieces and ranges


def test_pieces_grow_with_the_file_and_stay_within_the_limits_of_s3_and_of_memory():
    assert [piece_bytes(it << 20) >> 20 for it in (1, 128, 512, 50_000)] == [8, 8, 32, 64]
    assert piece_bytes(500 << 30) == piece_bytes(None) == PIECE_BYTES_MAX
    assert (5 << 40) / piece_bytes(5 << 40) < 10_000


def test_a_cut_connection_repeats_only_its_range_and_pieces_have_one_size(url, server):
    data = random.randbytes(1 << 20) * (2 * RANGE_BYTES >> 20) + b"end"
    storage = Storage(url, RETRY_S)
    blocks = [data[:5], data[5 : 9 << 20], data[9 << 20 :]]
    storage.create("file", lambda: blocks, len(data))
    server.cut.touch()
    try:
        storage.read_into("file", 1, memoryview(target := bytearray(len(data) - 1)))
        asked = server.cut.read_text().split()
    finally:
        server.cut.unlink()

    assert target == data[1:]
    assert sorted(map(asked.count, set(asked))) == [2, 2, 2]


# ---- folders and URLs


class GoogleWithFolders(LocalFileSystem):
    """A bucket with a hierarchical namespace, in which only `rmdir` deletes a folder, as in gcsfs."""

    protocol = ("folders", "gs")

    def __init__(self):
        super().__init__(auto_mkdir=True)

    @classmethod
    def _strip_protocol(cls, path):
        return path.removeprefix("folders://")

    def rm_file(self, path):
        if os.path.isdir(path):
            raise FileNotFoundError(path)
        os.unlink(path)


class AzureWithFolders(GoogleWithFolders):
    """In adlfs, `rmdir` deletes only containers, and `rm_file` deletes an empty folder."""

    protocol = ("folders", "abfs")

    def rmdir(self, path):
        pass

    def rm_file(self, path):
        (os.rmdir if os.path.isdir(path) else os.unlink)(path)


@pytest.mark.parametrize("client", [GoogleWithFolders, AzureWithFolders])
def test_a_bucket_with_folders_keeps_none_of_a_deleted_checkpoint(tmp_path, client):
    fsspec.register_implementation("folders", client, clobber=True)
    url = f"folders://{tmp_path}"
    # An earlier release has left the first folder, and the user has put a file into the second.
    (tmp_path / folder_name(at(1))).mkdir()
    shutil.copy(__file__, tmp_path / store(url, at(2)))
    for step in (3, 4):
        store(url, at(step))
        Pruner(directory=Directory(url), keep=1, job="a", first_generation=2).delete_old(at(step))

    assert folders(url) == ["step-2 incomplete", "step-4"]
    assert len(os.listdir(tmp_path / ".writes")) == 1


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("abfs://weights@account.dfs.core.windows.net/run", None),
        ("s3://bucket/run@2", None),
        ("sftp://me:p@ss/w0rd@host/run", "sftp://me@host/run"),
        ("https://t0ken@host/run", "https://host/run"),
        ("https://t0ken:w0rd@host/run", "https://host/run"),
    ],
)
def test_a_url_is_shown_whole_but_for_its_secret(given, shown):
    assert without_login(f"cannot use {given}: no") == f"cannot use {shown or given}: no"


def test_both_commands_say_that_a_mistyped_prefix_has_nothing(url, everstep, tmp_path):
    Directory(url).storage.create_empty("notes")
    for words in (["checkpoints", f"{url}s"], ["export", f"{url}s", tmp_path / "out"]):
        assert f"there is nothing at {url}s. Pass" in everstep(*words, code=90)
    assert "there is nothing at" in everstep("export", tmp_path, tmp_path / "out", code=90)
    assert "has no checkpoints" in everstep("checkpoints", url)

import functools
import os
import re
from pathlib import Path

import fsspec
import pytest

import everstep as es
from everstep import cli
from tests.memory.jobs import DEADLINE_S
from tests.memory.tiny_jobs import TinyJob
from tests.support import s3_server
from tests.support.waiting import wait_until


@pytest.fixture
def job(spawn, tmp_path):
    return functools.partial(TinyJob, spawn, tmp_path)


@pytest.fixture
def everstep(capsys):
    """Return a function that runs a command, checks its exit code, and returns its output."""

    def run(*words, code=0):
        try:
            cli.main([str(word) for word in words])
            exit_code = 0
        except SystemExit as exited:
            exit_code = exited.code or 0
        output = "".join(capsys.readouterr())
        assert exit_code == code, output
        return output

    return run


@pytest.fixture
def lighthouse():
    with es.Lighthouse.in_thread(es.LighthouseSettings(port=0)) as running:
        yield running


@pytest.fixture
def limited_memory():
    """Return a function for the arguments with which Python runs the following ones in a cgroup."""
    is_version_1 = Path("/sys/fs/cgroup/memory").is_dir()
    controller = "memory" if is_version_1 else ""
    own = re.search(rf"^\d+:{controller}:/(.*)", Path("/proc/self/cgroup").read_text(), re.M)[1]
    group = Path("/sys/fs/cgroup", controller, own, f"everstep-test-{os.getpid()}")

    def arguments(mib):
        try:
            group.mkdir()
            limit = group / ("memory.limit_in_bytes" if is_version_1 else "memory.max")
            limit.write_text(str(mib << 20))
        except OSError as error:
            pytest.skip(f"cannot make a cgroup with a memory limit: {error}")
        enter = f"import os, sys; open('{group}/cgroup.procs', 'wb', 0).write(b'0')"
        return ["-c", f"{enter}; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"]

    yield arguments
    if group.exists():
        wait_until(lambda: not (group / "cgroup.procs").read_text(), DEADLINE_S)
        group.rmdir()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with s3_server.running(tmp_path_factory.mktemp("s3")) as running:
        yield running
        s3_server.end_clients()


@pytest.fixture
def url(server, tmp_path, monkeypatch):
    """The URL of a new directory. This process and its children know only the test's server."""
    for name, value in server.environment().items():
        monkeypatch.setenv(name, value)
    fsspec.get_filesystem_class("s3").clear_instance_cache()
    yield f"s3://{s3_server.BUCKET}/{tmp_path.name}"
    assert not server.refused

"""Jobs use gcsfs and adlfs, against emulators, in a network namespace that has only loopback."""

import os
import re
import shlex

import pytest

from tests.memory.jobs import spans
from tests.memory.tiny_jobs import DEADLINE_S
from tests.support import cloud_emulators
from tests.support.namespaces import only_loopback, why_not

pytestmark = [pytest.mark.extra, pytest.mark.cold]

# The weights have 36 MB, so the agent starts a client process for them.
TRAINING = """
    import fsspec

    class Samples(torch.utils.data.Dataset):
        def __len__(self):
            return 6

        def __getitem__(self, index):
            stored = {url!r} + "/step-2-*/checkpoint.jsonl"
            with fsspec.open(stored, expand=True) if index == 5 else open(__file__) as file:
                return len(file.read())

    t = Tiny(9_000_000, directory={url!r}, keep_every=2)
    options = dict(num_workers=1, prefetch_factor=1, timeout=120, multiprocessing_context="fork")
    loader = torch.utils.data.DataLoader(Samples(), **options)
    for _ in t.memory.epochs(0, 1):
        for step, _ in t.memory.enumerate(loader):
            t.train()
            if step == 2 and once("die"):
                die()
    t.finish()
    say("clients", [it for it in ("gcsfs", "adlfs") if it in sys.modules])
"""
WITH_CHECKPOINTER = """
    model = torch.nn.Linear(17_000_000, 1, bias=False)
    with es.Manager() as manager:
        manager.register("model", model)
        es.Checkpointer(manager, {url!r}, keep=1)
        for step in manager.steps({stop}):
            assert manager.should_commit()
            say("found", step, model.weight.min().item() if step else "nothing")
            torch.nn.init.constant_(model.weight, step + 1)
    say("clients", [it for it in ("gcsfs", "adlfs") if it in sys.modules])
"""


@pytest.fixture(params=[cloud_emulators.google, cloud_emulators.azure])
def emulator(request, tmp_path, monkeypatch):
    if why_not():
        pytest.skip(why_not())
    for name in [it for it in os.environ if it.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with only_loopback(), request.param(tmp_path) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


@pytest.fixture
def command(spawn):
    def run(*words, code=0):
        process = spawn(["-m", "everstep", *words])
        assert process.wait(DEADLINE_S) == code, process.output()
        return process.stdout_path.read_text()

    return run


def test_a_job_whose_loader_reads_the_bucket_continues_and_is_rolled_back(emulator, job, command):
    url = emulator.url.format("bucket") + "/run"
    first = job(TRAINING.format(url=url), options="--no-standby").wait(1)
    second = job(TRAINING.format(url=url), options="--no-standby").wait()

    assert (first.steps, second.steps) == (spans((1, 3)), spans((3, 6)))
    assert (second.said("weight"), second.said("clients")) == (["6.0"], ["[]"])
    assert "WARNING" not in second.log
    undo = re.search("`everstep (rollback [^`]*)`", command("rollback", "2", "--folder", url))
    assert url in undo[1]
    command(*shlex.split(undo[1]))
    command("checkpoints", f"{url}s", code=90)


def test_a_checkpointer_resumes_from_the_bucket(emulator, job):
    url = emulator.url.format("bucket") + "/run"
    for stop, found in [(1, "0 nothing"), (2, "1 1.0")]:
        source = WITH_CHECKPOINTER.format(url=url, stop=stop)
        run = job(source, options="--replica-groups 1 --no-standby").wait()
        assert (run.said("found"), run.said("clients")) == ([found], ["[]"])
        assert "cannot be" not in run.log


@pytest.mark.parametrize("missing", ["permission", "bucket"])
def test_a_job_that_cannot_write_ends_with_code_90(emulator, job, monkeypatch, missing):
    for name, value in emulator.without_permission.items() if missing == "permission" else ():
        monkeypatch.setenv(name, value)
    url = emulator.url.format("buckte" if missing == "bucket" else "bucket") + "/run"
    run = job(TRAINING.format(url=url), options="--no-standby").wait(90)

    assert f"cannot be written to {url}" in run.log
    assert ("does not exist" in run.log) == (missing == "bucket")

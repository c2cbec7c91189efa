"""Conditions that need a second job, node or stage open and clear too."""

import functools
import signal

import pytest

from everstep.core.memory.messages import UseDirectory
from everstep.launcher.workers.memory_log import MemoryLog
from everstep.storage.directory import Directory
from everstep.storage.directory_claim import CLAIMS, DirectoryClaim, Phase
from everstep.storage.directory_writer import DirectoryWriter
from tests.memory.stored_states import at, node_write
from tests.memory.summaries import summary_when
from tests.memory.tiny_jobs import joining
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


def wait_for_conditions(run, lighthouse, *kinds):
    def has_them(summary):
        return tuple(it["kind"] for it in summary["conditions"]) == kinds

    return summary_when(run, lighthouse, has_them)


def test_a_job_is_degraded_while_another_has_its_directory(job, lighthouse, tmp_path):
    source = """
        t = Tiny(directory="kept", write_every_s=0.2)
        for step in t.memory.steps(10**6):
            t.train()
            time.sleep(0.05)
    """
    run = job(source, options=joining(lighthouse)).until_logged("wrote")
    rival = DirectoryClaim(Directory(str(tmp_path / "kept")).storage, "b", "b", print)
    rival.announce(Phase.RUNNING)
    rival.start()

    def take_over():
        for file in tmp_path.glob(f"kept/{CLAIMS}/*"):
            if not file.name.startswith("b-b-"):
                file.unlink(missing_ok=True)
        return "another job has taken" in run.log

    try:
        run.until(lambda: rival.was_made).until(take_over)
        summary = wait_for_conditions(run, lighthouse, "claim-lost")
        assert summary["headline"].endswith("another job has the directory")
    finally:
        rival.release()
    wait_for_conditions(run, lighthouse)
    run.agent.kill(signal.SIGTERM)
    assert "this job has its directory again" in run.wait(92).log


def test_a_job_is_degraded_from_a_resume_without_a_replica_until_its_next_save(
    job, lighthouse, tmp_path
):
    # The spare can fetch its own part. Then the other node can send nothing more, for a while.
    source = """
        import threading
        def fail_to_connect(event, arguments):
            is_replication = threading.current_thread().name == "everstep-memory"
            if event == "socket.connect" and is_replication and Path("unreachable").exists():
                if not isinstance(arguments[1], (str, bytes)):
                    raise OSError("the node is unreachable")
        sys.addaudithook(fail_to_connect)
        t = Tiny()
        t.progress["own"] = torch.full((8192,), RANK)
        for step in t.memory.steps(8):
            if step == 3 and RANK == 0:
                wait_for_save(t.memory)
                Path("saved").touch()
            if step == 3:
                until(lambda: Path("continue").exists())
            t.train()
    """
    options = f"{joining(lighthouse)} --nnodes 2 --max-restarts 1 --no-standby --node-name"
    first, lost = (job(source, options=f"{options} {name}") for name in "ab")
    first.until((tmp_path / "saved").exists)
    (tmp_path / "unreachable").touch()
    lost.agent.kill(signal.SIGKILL)
    spare = job(source, options=f"{options} c")

    summary = wait_for_conditions(first, lighthouse, "replica-missing")
    assert summary["headline"].endswith("a replica is missing")
    (tmp_path / "unreachable").unlink()
    (tmp_path / "continue").touch()
    for run in (first, spare):
        assert "is replicated again" in run.wait().log
    assert summary_when(first, lighthouse, bool)["headline"] == "FINISHED"


def test_a_slow_write_that_is_canceled_stays_a_condition_until_any_stage_has_written(tmp_path):
    log = MemoryLog()

    def writer_of(name):
        (tmp_path / name).mkdir()
        settings = UseDirectory(path=str(tmp_path / name), job="a", every_s=1, holds_claim=False)
        return DirectoryWriter(settings, "node", functools.partial(log.note, name))

    def open_kinds():
        first.update_conditions()
        report = log.report()
        return [it.kind.value for it in report.conditions] if report else []

    first, second = writer_of("first"), writer_of("second")
    # This write waits for the node of rank 0, which does not exist.
    first.add(node_write(tmp_path / "first", at(2, ranks=2), ranks=(1,)))
    wait_until(lambda: open_kinds() == ["writes-slow"])
    first.cancel(lambda _: True)
    wait_until(lambda: not first.is_advancing())
    assert open_kinds() == ["writes-slow"]

    second.add(node_write(tmp_path / "second", at(2)))
    wait_until(lambda: not second.is_advancing())
    assert open_kinds() == []

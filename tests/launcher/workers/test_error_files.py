"""The agent learns the kind of a worker's exception from its error file, whoever has written that."""

import os
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

import everstep as es
from everstep.core.error_kinds import ErrorKind
from everstep.launcher.workers.report import read_error
from everstep.monitor.error_file import shown_frames

WRITTEN_BY_US = """
from everstep.monitor.error_file import write_error
try:
    exec(compile({source!r}, "/project/No module named.py", "exec"))
except BaseException as error:
    write_error(error, error.__traceback__)
"""
WRITTEN_BY_TORCH = """
from torch.distributed.elastic.multiprocessing.errors import record
record(lambda: exec(compile({source!r}, "/project/No module named.py", "exec")))()
"""
OWN_CLASS = "class StoreDown(ConnectionError, ValueError): pass\nraise StoreDown('n1')"


def kind_in_file(writer, source, folder):
    path = folder / "error.json"
    subprocess.run(
        [sys.executable, "-c", writer.format(source=source)],
        env=os.environ | {"TORCHELASTIC_ERROR_FILE": str(path)},
        start_new_session=True,
        capture_output=True,
        timeout=120,
    )
    return read_error(str(path)).kind


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("object().wieght", ErrorKind.PROGRAMMING),
        (OWN_CLASS, ErrorKind.TRANSIENT),
        ("try: raise TimeoutError\nexcept OSError: raise TypeError from None", ErrorKind.TRANSIENT),
        (
            "import sys\ntry: import no_such\nexcept ImportError: sys.exit(1)",
            ErrorKind.CANNOT_START,
        ),
    ],
    ids=["typo", "base class", "hidden cause", "exit"],
)
def test_a_worker_classifies_its_own_exception(source, kind, tmp_path):
    assert kind_in_file(WRITTEN_BY_US, source, tmp_path) is kind


@pytest.mark.soak
@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("object().wieght", ErrorKind.PROGRAMMING),
        ("raise TypeError('no data') from ConnectionResetError()", ErrorKind.TRANSIENT),
    ],
)
def test_the_agent_classifies_the_file_of_torchs_record(source, kind, tmp_path):
    assert kind_in_file(WRITTEN_BY_TORCH, source, tmp_path) is kind


def test_a_traceback_has_our_frames_only_if_the_error_may_be_ours():
    class Broken:
        def __getitem__(self, index):
            raise ValueError("a bad sample")

    def files_of(call):
        with pytest.raises((ValueError, TypeError)) as raised:
            call()
        frames = traceback.extract_tb(shown_frames(raised.value, raised.tb))
        return {Path(it.filename).name for it in frames}

    memory = es.MemoryCheckpointer({"progress": {}})
    assert files_of(lambda: list(memory.enumerate(Broken()))) == {Path(__file__).name}
    assert "checkpointer.py" in files_of(lambda: memory.enumerate([], start="one"))

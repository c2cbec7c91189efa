"""An exception's type and its own message decide about a restart. Its file's name does not."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from everstep.core.restarts.restart_events import Fault
from everstep.launcher.workers.report import Failure, read_error

WRITES_ITS_ERROR = """
from everstep.monitor.error_file import write_error
try:
    exec(compile({source!r}, "/project/network.py", "exec"))
except BaseException as error:
    write_error(error, error.__traceback__)
"""


def failure_in(path: Path) -> Failure:
    raised = read_error(str(path))
    assert raised is not None
    return Failure(group="0", rank=0, local_rank=0, pid=1, at=0.0, raised=raised)


def recorded_by_torch(printed: str, folder: Path, file: str = "network.py") -> Failure:
    """Return the failure of a worker whose traceback ends with `printed`, in `@record`'s format."""
    stack = f'Traceback (most recent call last):\n  File "/project/{file}", line 9, in f\n    f()\n'
    entry = {"message": printed, "extraInfo": {"py_callstack": f"{stack}{printed}\n"}}
    (folder / "error.json").write_text(json.dumps({"message": entry}))
    return failure_in(folder / "error.json")


def from_a_dataloader(name: str, message: str) -> str:
    return (
        f"{name}: Caught {name} in DataLoader worker process 0.\n"
        "Original Traceback (most recent call last):\n"
        '  File "/project/http_data.py", line 3, in __getitem__\n'
        "    return self.connection.read()\n"
        f"{name}: {message}"
    )


@pytest.mark.parametrize(
    ("printed", "file"),
    [
        ("ValueError: bad record", "train.py"),
        ("FileNotFoundError: [Errno 2] No such file or directory: '/data'", "train.py"),
        ("ValueError: bad resolution", "train.py"),
        ("ValueError: bad record", "network.py"),
        (from_a_dataloader("ValueError", "bad record"), "train.py"),
    ],
)
def test_an_error_of_the_script_is_held_against_it(printed: str, file: str, tmp_path: Path) -> None:
    failure = recorded_by_torch(printed, tmp_path, file)
    assert failure.is_of_the_script
    assert not failure.would_fail_again


@pytest.mark.parametrize(
    "printed",
    [
        "everstep.errors.LighthouseUnreachable: nothing answers at n1:29520",
        "everstep.errors.GroupFailed: another rank ended",
        "everstep.errors.NodeExcluded: a script said so",
        "everstep.monitor.error_file.Hang: it stood still while the others waited",
        "torch.distributed.DistStoreError: 1/2 clients joined",
        "ConnectionResetError: [Errno 104] reset",
        "BrokenPipeError: [Errno 32] Broken pipe",
        "TimeoutError",
        "socket.gaierror: [Errno -2] Name or service not known",
        "urllib.error.URLError: <urlopen error [Errno -2] Name or service not known>",
        "urllib3.exceptions.NameResolutionError: n1",
        "requests.exceptions.ReadTimeout: n1",
        "OSError: [Errno 113] No route to host",
        "OSError: [Errno -3] Temporary failure in name resolution",
        "RuntimeError: DNS resolution failed for n1",
        "RuntimeError: Could not resolve host: n1",
        "RuntimeError: [gloo/transport/tcp/pair.cc:534] Connection closed by peer",
        "SystemExit: cannot connect to the database",
        from_a_dataloader("OSError", "the read timed out"),
    ],
)
def test_what_others_did_is_not_held_against_the_script(printed: str, tmp_path: Path) -> None:
    failure = recorded_by_torch(printed, tmp_path)
    assert not failure.is_of_the_script
    assert not failure.would_fail_again


@pytest.mark.parametrize(
    ("printed", "would_fail_again"),
    [
        ("everstep.errors.ConfigError: no lighthouse is given", True),
        ("SystemExit: /usr/bin/python: No module named missing", True),
        (from_a_dataloader("NameError", "name 'x' is not defined"), True),
        ("everstep.train.checkpoints.storage.StorageFailed: no answer", False),
        (f"RuntimeError: {'busy ' * 100} No module named 'fast' {'busy ' * 100}", False),
    ],
    ids=["settings", "-m", "dataloader", "storage", "in passing"],
)
def test_only_a_mistake_would_fail_again(
    printed: str, would_fail_again: bool, tmp_path: Path
) -> None:
    assert recorded_by_torch(printed, tmp_path).would_fail_again == would_fail_again


def test_the_name_of_a_file_does_not_end_a_job(tmp_path: Path) -> None:
    failure = recorded_by_torch("OSError: busy", tmp_path, file="No module named.py")
    assert not failure.would_fail_again


@pytest.mark.parametrize(
    ("source", "is_of_the_script"),
    [
        ("raise ValueError('bad resolution')", True),
        ("class StoreDown(ConnectionError): pass\nraise StoreDown('n1')", False),
        ("raise RuntimeError('no data') from ConnectionResetError()", False),
        ("try: raise TimeoutError\nexcept OSError: raise RuntimeError('no data')", False),
        ("try: raise TimeoutError\nexcept OSError: raise RuntimeError('no data') from None", True),
        pytest.param(
            "raise ExceptionGroup('no data', [ConnectionResetError()])",
            False,
            marks=pytest.mark.skipif(sys.version_info < (3, 11), reason="needs ExceptionGroup"),
        ),
        (
            "class InterpolationResolutionError(Exception): pass\nraise InterpolationResolutionError",
            True,
        ),
        ("error = ValueError('a cycle')\nraise error from error", True),
    ],
    ids=["own", "base", "cause", "context", "no context", "group", "hydra", "cycle"],
)
def test_the_base_classes_and_the_causes_of_an_exception_count(
    source: str, is_of_the_script: bool, tmp_path: Path
) -> None:
    path = tmp_path / "error.json"
    subprocess.run(
        [sys.executable, "-c", WRITES_ITS_ERROR.format(source=source)],
        env=os.environ | {"TORCHELASTIC_ERROR_FILE": str(path)},
        start_new_session=True,
        check=True,
        timeout=60,
    )
    assert failure_in(path).is_of_the_script == is_of_the_script


@pytest.mark.parametrize(
    ("printed", "fault"),
    [
        ("AttributeError: 'Net' object has no attribute 'fc3'", Fault.TYPO),
        ("AttributeError: 'Config' object has no attribute 'max_memory'", Fault.TYPO),
        ("NameError: name 'timeout' is not defined", Fault.TYPO),
        ("RuntimeError: mat1 and mat2 shapes cannot be multiplied (8x5 and 4x1)", Fault.TYPO),
        ("KeyError: 'accuracy'", Fault.SUSPECT),
        ("AttributeError: 'NoneType' object has no attribute 'shape'", Fault.SUSPECT),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'data'", Fault.SUSPECT),
        ("RuntimeError: Parent directory exports does not exist.", Fault.SUSPECT),
        ("OSError: [Errno 116] Stale file handle", Fault.PASSING),
        ("RuntimeError: PytorchStreamWriter failed writing file data/0", Fault.PASSING),
        ("RuntimeError: CUDA error: unspecified launch failure", Fault.PASSING),
        ("ClientError: An error occurred (SlowDown) when calling GetObject", Fault.UNKNOWN),
    ],
)
def test_a_fault_of_the_data_or_the_machine_is_no_typo(printed, fault, tmp_path):
    assert recorded_by_torch(printed, tmp_path).fault is fault

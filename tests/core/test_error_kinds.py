"""An exception proves the same whether it is at hand, is printed, or comes from a loader's worker."""

import errno
import gzip
import io
import json
import pickle
import tarfile
import traceback
import urllib.error

import pytest
import torch

import everstep as es
from everstep.core.error_kinds import ErrorKind, classify_error
from everstep.storage.file_system import StorageFailed
from tests.support.kit.exceptions import raised_by, raised_in_worker


def raises(error, cause=None):
    def call():
        raise error from cause

    return call


def while_handling(first, second):
    def call():
        try:
            raise first
        except Exception:
            raise second  # noqa: B904

    return call


def http_error(status, words):
    return urllib.error.HTTPError("http://store/404.tar", status, words, None, None)


EIO = OSError(errno.EIO, "Input/output error", "/data/corrupt decoder")
CALLS = {
    ErrorKind.TRANSIENT: {
        "a device": raises(EIO),
        "a full disk": raises(OSError(errno.ENOSPC, "No space left on device")),
        "no permission": raises(PermissionError(errno.EACCES, "Permission denied")),
        "a timeout": raises(TimeoutError()),
        "503": raises(http_error(503, "Service Unavailable")),
        "503 as a missing file": raises(FileNotFoundError("url"), http_error(503, "Busy")),
        "a typo's class after an outage": while_handling(EIO, TypeError("bad operand")),
        "an outage after a miss of a cache": while_handling(KeyError("key"), TimeoutError()),
        "a peer": raises(RuntimeError("[gloo/pair.cc:534] Connection closed by peer")),
        "a GPU": raises(RuntimeError("CUDA error: unspecified launch failure")),
        "host memory": raises(MemoryError()),
        "the checkpoints' storage": raises(StorageFailed("no answer")),
        "an unmounted folder for checkpoints": raises(es.ConfigError("no"), PermissionError()),
        "a module that is named in passing": raises(RuntimeError("No module named 'fast'")),
    },
    ErrorKind.TRUNCATED: {
        "a truncated gzip": lambda: gzip.decompress(gzip.compress(b"text")[:-4]),
        "an empty tar": lambda: tarfile.open(fileobj=io.BytesIO(), mode="r|*"),  # noqa: SIM115
        "half a line of json": lambda: json.loads('{"a": [1, 2'),
    },
    ErrorKind.BAD_DATA: {
        "a missing file": lambda: open("/no/such/file"),  # noqa: SIM115
        "404": raises(FileNotFoundError("url"), http_error(404, "Not Found")),
        "json": lambda: json.loads("nonsense"),
        "text": lambda: b"\xff".decode(),
        "gzip": lambda: gzip.decompress(b"nonsense"),
        "tar": lambda: tarfile.open(fileobj=io.BytesIO(b"1" * 999), mode="r|"),  # noqa: SIM115
        "pickle": lambda: pickle.loads(b"\xff"),
        "an image": raises(OSError("image file is truncated (3 bytes not processed)")),
    },
    ErrorKind.WRONG_VALUE: {
        "a key": lambda: {}["accuracy"],
        "an empty folder": lambda: sorted([])[-1],
        "a number": lambda: int(""),
        "a None": lambda: None.shape,
    },
    ErrorKind.OUT_OF_GPU_MEMORY: {
        "torch's class": raises(torch.OutOfMemoryError("Tried to allocate 2.00 GiB")),
        "CUDA's words": raises(RuntimeError("CUDA error: out of memory")),
    },
    ErrorKind.PROGRAMMING: {
        "an attribute": lambda: torch.nn.Linear(1, 1).connection_timeout,
        "an argument": lambda: len(1, 2),
        "shapes": lambda: torch.nn.Linear(4, 1)(torch.ones(8, 5)),
    },
    ErrorKind.CANNOT_START: {
        "a module": lambda: __import__("no_such_module"),
        "a name": lambda: eval("timeout"),
        "syntax": lambda: compile("x = (1,\ny = 2 3", "train.py", "exec"),
        "a setting": raises(es.ConfigError("no lighthouse is given")),
    },
}
CASES = [
    pytest.param(call, kind, id=name)
    for kind, calls in CALLS.items()
    for name, call in calls.items()
]


@pytest.mark.parametrize(("call", "kind"), CASES)
def test_an_exception_has_its_kind(call, kind):
    assert classify_error(raised_by(call)) is kind


@pytest.mark.parametrize(("call", "kind"), CASES)
def test_it_has_the_same_as_text_and_from_a_dataloaders_worker(call, kind):
    for error in (raised_by(call), raised_in_worker(call)):
        assert classify_error(error) is kind
        assert classify_error("".join(traceback.format_exception(error))) is kind


def test_causes_that_form_a_cycle_are_read_once():
    error = ValueError("a cycle")
    error.__cause__ = error
    assert classify_error(error) is ErrorKind.WRONG_VALUE


@pytest.mark.parametrize("text", ["", "no data", "\n\n  ^^^"])
def test_text_that_is_no_traceback_is_transient(text):
    assert classify_error(text) is ErrorKind.TRANSIENT

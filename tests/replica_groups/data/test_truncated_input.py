"""Wherever a download breaks off, its reader's error does not count as corrupt data."""

import bz2
import gzip
import io
import json
import lzma
import pickle
import random
import tarfile
import zlib

import numpy as np
import pytest
import torch

from everstep.replica_groups.data.read_errors import is_transient_error
from tests.support.kit.exceptions import raised_by

CONTENT = random.Random(0).randbytes(700)
RECORD = json.dumps({"a": [1.5e-9, True, False, None, -1], "b": "é\n\x01"}, ensure_ascii=False)
URL = "pipe:fetch shard"


def written_by(write):
    file = io.BytesIO()
    write(file)
    return file.getvalue()


def by_module(module, content=CONTENT):
    return module.compress(content), lambda file: module.decompress(file.read())


def tar(compression, mode):
    def write(file):
        with tarfile.open(fileobj=file, mode=f"w:{compression}") as archive:
            member = tarfile.TarInfo("long" * 30)
            member.size = len(CONTENT)
            archive.addfile(member, io.BytesIO(CONTENT))

    def read(file):
        with tarfile.open(fileobj=file, mode=mode) as archive:
            for member in archive:
                archive.extractfile(member).read()

    return written_by(write), read


def arrow(module, writer, read):
    library = pytest.importorskip(f"pyarrow.{module}")
    table = pytest.importorskip("pyarrow").table({"x": range(9), "y": ["text"] * 9})

    def write(file):
        with getattr(library, writer)(file, table.schema) as opened:
            opened.write_table(table)

    return written_by(write), lambda file: read(library, file)


def json_by(module, **options):
    library = pytest.importorskip(module)
    return RECORD.encode(), lambda file: library.read_json(file, **options)


FORMATS = {
    "gzip": lambda: by_module(gzip),
    "bz2": lambda: by_module(bz2),
    "xz": lambda: by_module(lzma),
    "zlib": lambda: by_module(zlib),
    "tar": lambda: tar("", "r"),
    "tar stream": lambda: tar("", "r|*"),
    "tgz": lambda: tar("gz", "r"),
    "tgz stream": lambda: tar("gz", "r|*"),
    "json": lambda: (RECORD.encode(), json.load),
    "pickle": lambda: (pickle.dumps([CONTENT, 1]), pickle.load),
    "npy": lambda: (written_by(lambda it: np.save(it, np.ones(9))), np.load),
    "npz": lambda: (written_by(lambda it: np.savez(it, np.ones(9))), np.load),
    "torch": lambda: (written_by(lambda it: torch.save(torch.ones(2000), it)), torch.load),
}
EXTRA = {
    "json by pyarrow": lambda: json_by("pyarrow.json"),
    "json by pandas": lambda: json_by("pandas", lines=True),
    "parquet": lambda: arrow("parquet", "ParquetWriter", lambda it, file: it.ParquetFile(file)),
    "arrow": lambda: arrow("ipc", "new_file", lambda it, file: it.open_file(file)),
    "arrow stream": lambda: arrow("ipc", "new_stream", lambda it, file: [*it.open_stream(file)]),
}


@pytest.mark.parametrize(
    "name", [*FORMATS, *(pytest.param(it, marks=pytest.mark.extra) for it in EXTRA)]
)
def test_a_download_that_ends_anywhere_is_retried_like_an_outage(name):
    data, read = (FORMATS | EXTRA)[name]()
    errors = {}
    # Part of a file's signature cannot be told from another format.
    for size in [0, *range(10, len(data), 1 + len(data) // 100)]:
        try:
            read(io.BytesIO(data[:size]))
        except Exception as error:
            errors[size] = error
    assert errors
    assert not {repr(it): size for size, it in errors.items() if not is_transient_error(it, URL)}


@pytest.mark.parametrize("line", ['{"a": \n', '{"a" 1}', '{"a": 1 "b": 2}', "nonsense"])
def test_malformed_json_is_corrupt_data(line):
    assert not is_transient_error(raised_by(lambda: json.loads(line)), URL)


def test_a_file_is_known_to_be_truncated_only_while_its_end_can_be_read(tmp_path):
    path = tmp_path / "0.gz"
    path.write_bytes(gzip.compress(CONTENT)[:100])
    error = raised_by(lambda: gzip.decompress(path.read_bytes()))
    assert not is_transient_error(error, str(path))
    assert not is_transient_error(error, f"gzip://0::{path}")
    path.unlink()
    assert is_transient_error(error, str(path))

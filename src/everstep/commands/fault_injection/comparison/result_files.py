"""Decodes the script's result files for `everstep campaign --compare`, into tensors and scalars.

NumPy and safetensors are imported only for their files, so the script has needed them too.
"""

import argparse
import contextlib
import importlib
import json
import re
import zipfile
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import torch
import xxhash

from everstep.commands.fault_injection.comparison import inert_pickle
from everstep.commands.fault_injection.comparison.snapshot import Unchecked, Values, Walk
from everstep.commands.fault_injection.comparison.start_names import StartNames

# Objects that refer to each other could yield more values than this.
VALUES_MAX = 5_000_000

_NUMBER = re.compile(r"(-?\d+\.\d+(?:e[-+]?\d+)?)")
# These are the logs of Python's logging, of TensorBoard, and of Lightning's CSVLogger.
_LOG = re.compile(r"\.log$|/events\.out\.tfevents\.|/version_N/metrics\.csv$")
_EVENT_FILE_SUFFIX = re.compile(r"(?<=/events\.out\.tfevents\.).*")
# The Hugging Face Trainer rounds these durations, so two runs may agree in them by chance.
_DURATION = re.compile(r"(^|_)(runtime|per_second)$")
_PICKLE_START = re.compile(rb"\x80[\x02-\x05]")

_IS_LOG = Unchecked("it is a log, to which a restart adds lines")
_IS_LEFT_OVER = Unchecked("one start has left it in a folder of its own")
_IS_UNREADABLE = Unchecked("its values cannot be read without running its code")


def read_files(path: Path, name: str, expected: Collection[str] | None = None) -> Values:
    """Return the contents of a result file, or of all files in a directory.

    Of the files that several starts have written under their own names, the newest counts.
    `expected` has the names of an undisturbed run's files, if this is the run with faults.
    """
    files = sorted((it for it in (path, *path.rglob("*")) if it.is_file()), key=_age_and_path)
    if not files:
        return {}
    names = StartNames(files[-1].stat().st_mtime)
    by_name = {
        _EVENT_FILE_SUFFIX.sub("*", names.replaced(str(name / it.relative_to(path)))): it
        for it in files
    }
    values: Values = {}
    for shown, file in sorted(by_name.items()):
        is_of_one_start = shown != str(name / file.relative_to(path))
        if file != path and _LOG.search(shown):
            values[shown, ""] = _IS_LOG
        elif is_of_one_start and expected is not None and shown not in expected:
            values[shown, ""] = _IS_LEFT_OVER
        else:
            values |= _values_in(file, shown, names)
    return values


def _age_and_path(file: Path) -> tuple[float, Path]:
    return file.stat().st_mtime, file


def _values_in(file: Path, shown: str, names: StartNames) -> Values:
    content = _content_of(file, names)
    if isinstance(content, Unchecked):
        return {(shown, ""): content}
    leaves = {}
    with contextlib.suppress(RecursionError):
        for count, (path, value) in enumerate(_leaves(content, "", (), names)):
            if count == VALUES_MAX:
                break
            leaves[path] = value
        else:
            return Walk().values({shown: leaves})
    return {(shown, ""): _IS_UNREADABLE}


def _content_of(file: Path, names: StartNames) -> object:
    data = file.read_bytes()
    # A file may hold anything. What cannot be decoded is compared byte by byte.
    with contextlib.suppress(Exception):
        if file.suffix == ".safetensors":
            return importlib.import_module("safetensors.torch").load(data)
        if file.suffix in (".npy", ".npz"):
            arrays = importlib.import_module("numpy").load(file)
            return dict(arrays) if file.suffix == ".npz" else arrays
        if file.suffix == ".json":
            return json.loads(data)
        is_archive = data.startswith(b"PK") and b"/data.pkl" in data and file.suffix != ".distcp"
        if is_archive or _PICKLE_START.match(data):
            return _unpickled(file, data, is_archive=is_archive)
        lines = enumerate(names.replaced(data.decode()).split("\n"), start=1)
        return {f"line {number}": _split_at_numbers(line) for number, line in lines}
    return data


def _unpickled(file: Path, data: bytes, *, is_archive: bool) -> object:
    """Return the values. The bytes of a pickle differ even if those are equal, as after a resume."""
    with contextlib.suppress(Exception):
        return inert_pickle.read_archive(data) if is_archive else inert_pickle.read_pickle(data)
    with contextlib.suppress(Exception), torch.serialization.safe_globals([argparse.Namespace]):
        return torch.load(file, map_location="cpu", weights_only=True)
    # A truncated file has no index at its end. It must not pass for one that cannot be checked.
    return data if is_archive and not zipfile.is_zipfile(file) else _IS_UNREADABLE


def _leaves(
    it: Any, path: str, parents: tuple[int, ...], names: StartNames
) -> Iterator[tuple[str, object]]:
    """Yield each value with its path. Whether two places share an object makes no difference."""
    if isinstance(it, str):
        yield path, names.replaced(it)
    elif isinstance(it, bytes | bytearray):
        yield path, f"{len(it):,} bytes with the digest {xxhash.xxh3_64_hexdigest(it)}"
    elif isinstance(it, type) and issubclass(it, inert_pickle.Record):
        yield path, it.name
    elif (members := _members_of(it)) is None:
        yield path, it
    elif id(it) not in parents:
        for key, member in members:
            label = names.replaced(str(key))
            if not _DURATION.search(label):
                inner = f"{path}.{label}" if path else label
                yield from _leaves(member, inner, (*parents, id(it)), names)


def _members_of(it: Any) -> list[tuple[object, object]] | None:
    """Return the keys and the members of a container, or None for any other value."""
    if isinstance(it, inert_pickle.Record):
        parts = dict(it.parts)
        # An object's attributes and items have the paths that `--ignore` would give them.
        inner = [parts.pop(key) for key in ("state", "items") if isinstance(parts.get(key), dict)]
        own = [(f"<{key}>", part) for key, part in parts.items()]
        return [*own, *(each for table in inner for each in _members_of(table) or ())]
    if isinstance(it, argparse.Namespace):
        return list(vars(it).items())
    if isinstance(it, dict):
        is_named = all(type(key) in (str, int) for key in it)
        return list(it.items()) if is_named else list(enumerate(it.values()))
    if isinstance(it, set | frozenset):
        plain = (repr(each) for each in it if not isinstance(each, inert_pickle.Record))
        return list(enumerate(sorted(plain)))
    return list(enumerate(it)) if isinstance(it, list | tuple) else None


def _split_at_numbers(line: str) -> object:
    """Split a line into texts and floats, so that its floats may differ within the noise."""
    parts = _NUMBER.split(line)
    return [float(it) if n % 2 else it for n, it in enumerate(parts)] if parts[1:] else line

"""Decodes the script's result files for `everstep campaign --compare`, into tensors and scalars.

NumPy and safetensors are imported only for their files, so the script has needed them too.
"""

import argparse
import contextlib
import importlib
import json
import re
from pathlib import Path

import torch
import xxhash

from everstep.commands.fault_injection.comparison.snapshot import Values, Walk

_NUMBER = re.compile(r"(-?\d+\.\d+(?:e[-+]?\d+)?)")


def read_files(path: Path, name: str) -> Values:
    """Return the contents of a result file, or of all files in a directory."""
    files = [it for it in (path, *sorted(path.rglob("*"))) if it.is_file()]
    return Walk().values({str(name / it.relative_to(path)): _content_of(it) for it in files})


def _content_of(file: Path) -> object:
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
        if data.startswith(b"PK") and file.suffix != ".distcp":
            with torch.serialization.safe_globals([argparse.Namespace]):
                return torch.load(file, map_location="cpu", weights_only=True)
        lines = enumerate(data.decode().split("\n"), start=1)
        return {f"line {number}": _split_at_numbers(line) for number, line in lines}
    return f"{len(data):,} bytes with the digest {xxhash.xxh3_64_hexdigest(data)}"


def _split_at_numbers(line: str) -> object:
    """Split a line into texts and floats, so that its floats may differ within the noise."""
    parts = _NUMBER.split(line)
    return [float(it) if n % 2 else it for n, it in enumerate(parts)] if parts[1:] else line

"""Reads the values in a pickle, or in a file of `torch.save`, without running any of its code.

`torch.load(weights_only=True)` refuses a file with a class that it does not know, such as a Path or
Hydra's configuration. Here nothing is imported. Each class or function that the file names is
replaced by a `Record`, which only notes what it was given.
"""

import collections
import io
import pickle
import pickletools
import zipfile
from collections.abc import Callable, Iterable
from typing import Any

import torch

_DTYPES = {
    "BFloat16Storage": torch.bfloat16,
    "BoolStorage": torch.bool,
    "CharStorage": torch.int8,
    "ComplexDoubleStorage": torch.complex128,
    "ComplexFloatStorage": torch.complex64,
    "DoubleStorage": torch.float64,
    "FloatStorage": torch.float32,
    "HalfStorage": torch.float16,
    "IntStorage": torch.int32,
    "LongStorage": torch.int64,
    "ShortStorage": torch.int16,
}


class Record:
    """Stands for an object of the class `name`, or for the result of that function."""

    name = ""
    parts: dict[str, Any]

    def __new__(cls, *arguments: object, **keywords: object) -> Record:
        record = super().__new__(cls)
        record.parts = {"class": cls.name, "arguments": arguments, "keywords": keywords}
        return record

    def __call__(self, *arguments: object) -> Record:
        return type(self)(self, *arguments)

    def __setstate__(self, state: object) -> None:
        self.parts["state"] = state

    def __setitem__(self, key: object, value: object) -> None:
        self.parts.setdefault("items", {})[key] = value

    def append(self, value: object) -> None:
        self.parts.setdefault("elements", []).append(value)


def _tensor(storage: torch.Tensor, offset: int, shape: Any, strides: Any, *_: object) -> object:
    return storage.as_strided(shape, strides, offset)


def _set(members: Iterable[object] = ()) -> set[object]:
    return set(members)


def _bytes(text: str, _: str) -> bytes:
    return text.encode("latin-1")


# These build plain data, whose order or text must not depend on the process that has saved it.
_KNOWN: dict[str, Callable[..., object]] = {
    "collections.OrderedDict": lambda *items: collections.OrderedDict(*items),
    "torch._utils._rebuild_tensor_v2": _tensor,
    "_codecs.encode": _bytes,
    **{f"{it}.{kind}": _set for it in ("builtins", "__builtin__") for kind in ("set", "frozenset")},
}


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, read_storage: Callable[[str], bytes] | None = None) -> None:
        super().__init__(io.BytesIO(data))
        self._read_storage = read_storage

    def find_class(self, module: str, name: str) -> Any:
        full_name = f"{module}.{name}"
        return _KNOWN.get(full_name) or type(name, (Record,), {"name": full_name})

    def persistent_load(self, identity: Any) -> torch.Tensor:
        if self._read_storage is None:
            raise pickle.UnpicklingError("the storages are in torch's legacy format")
        _, kind, key, *_ = identity
        dtype = _DTYPES.get(kind.__name__, torch.uint8)
        data = bytearray(self._read_storage(key))
        if not data:
            return torch.empty(0, dtype=dtype, device="cpu")
        return torch.frombuffer(data, dtype=dtype)


def read_archive(data: bytes) -> object:
    """Return the values in a file of `torch.save`. A damaged file may raise anything."""
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        folder = archive.namelist()[0].partition("/")[0]
        pickled = archive.read(f"{folder}/data.pkl")
        return _Unpickler(pickled, lambda key: archive.read(f"{folder}/data/{key}")).load()


def read_pickle(data: bytes) -> object:
    """Return the values in a file that holds one pickle. Any other file may raise anything."""
    *_, (_, _, end) = pickletools.genops(data)
    if end != len(data) - 1:
        raise pickle.UnpicklingError("more data follows the pickle")
    return _Unpickler(data).load()

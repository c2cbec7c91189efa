"""Looks at the modules that this process has imported, without making a lazy one load.

The *user's own* modules are those that are not installed, which includes an editable install.
"""

import os
import sys
import zlib
from collections.abc import Collection, Iterator
from types import FunctionType, ModuleType
from typing import Any

from everstep.core.import_plan import SAFE_LIBRARIES

# Libraries are installed here. A folder that the script adds later does not count.
PACKAGE_FOLDERS = tuple(it for it in sys.path if it.endswith(("site-packages", "dist-packages")))
# These are never the user's own. Older versions of torch generate the last in a temporary folder.
_NEVER_OWN = ("torch", "everstep", "_remote_module_non_scriptable")
_INSTALLED = tuple(folder + os.sep for folder in (os.path.dirname(os.__file__), *PACKAGE_FOLDERS))


def files_by_module() -> dict[str, str]:
    files = ((name, namespace.get("__file__")) for name, namespace in _namespaces())
    return {name: file for name, file in files if isinstance(file, str)}


def own_files_by_module() -> dict[str, str]:
    return {name: file for name, file in files_by_module().items() if is_own(name, file)}


def is_own(module: str, file: str) -> bool:
    return not file.startswith(_INSTALLED) and module.partition(".")[0] not in _NEVER_OWN


def checksum_of(path: str) -> int:
    """Return the CRC-32 of a regular file, or -1 if it cannot be read."""
    if not os.path.isfile(path):
        return -1
    try:
        with open(path, "rb") as file:
            return zlib.crc32(file.read())
    except OSError:
        return -1


def has_patched_library(own_modules: Collection[str]) -> bool:
    """Return whether a library's module holds a function or class of one of these modules."""
    for name, namespace in _namespaces():
        if name.partition(".")[0] not in SAFE_LIBRARIES:
            continue
        for value in list(namespace.values()):
            # `isinstance` would ask a proxy for its class, and `functools.wraps` copies `__module__`.
            if type(value) is FunctionType:
                home = value.__globals__.get("__name__")
            elif issubclass(type(value), type):
                home = type.__getattribute__(value, "__dict__").get("__module__")
            else:
                continue
            if type(home) is str and home in own_modules:
                return True
    return False


def _namespaces() -> Iterator[tuple[str, dict[str, Any]]]:
    for name, module in sys.modules.copy().items():
        if issubclass(type(module), ModuleType):
            yield name, object.__getattribute__(module, "__dict__")

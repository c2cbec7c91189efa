"""Looks at the modules that this process has imported, without making a lazy one load.

Workers use this to decide what a standby may import in advance. A standby uses it to check that its
imports are still up to date. Only SAFE_LIBRARIES are considered for such imports.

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
# A function that one of these replaces does not count as a patch by the script.
_MAY_PATCH = SAFE_LIBRARIES | {"everstep"}


def files_by_module() -> dict[str, str]:
    files = ((name, namespace.get("__file__")) for name, namespace in _namespaces())
    return {name: file for name, file in files if isinstance(file, str)}


def own_files_by_module() -> dict[str, str]:
    return {name: file for name, file in files_by_module().items() if is_own(name, file)}


def is_own(module: str, file: str) -> bool:
    return not file.startswith(_INSTALLED) and module.partition(".")[0] not in _NEVER_OWN


def modified_at(path: str) -> int | None:
    """Return the modification time, or None if the file was deleted or is inside an archive."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


def installed_at() -> dict[str, int | None]:
    """Return when each folder of packages was last modified, as by `pip install`."""
    return {folder: modified_at(folder) for folder in PACKAGE_FOLDERS}


def checksum_of(path: str) -> int:
    """Return the CRC-32 of a regular file, or -1 if it cannot be read."""
    if not os.path.isfile(path):
        return -1
    try:
        with open(path, "rb") as file:
            return zlib.crc32(file.read())
    except OSError:
        return -1


class PatchDetector:
    """Notices that other code has put its functions or classes into a safe library's module."""

    def __init__(self) -> None:
        # The libraries' functions and classes at the previous scan, by module and name.
        self._known: dict[str, dict[str, object]] = {}

    def scan(self, own_modules: Collection[str] = ()) -> bool:
        """Return whether a library has been patched.

        It has if one of its callables comes from `own_modules`, or if other code has replaced a
        callable since the previous scan.
        """
        for module, namespace in _namespaces():
            if module.partition(".")[0] not in SAFE_LIBRARIES:
                continue
            known = self._known.setdefault(module, {})
            for name, value in namespace.copy().items():
                if not callable(value) or known.get(name) is value:
                    continue
                origin = _origin_of(value)
                is_foreign = origin.partition(".")[0] not in _MAY_PATCH
                if origin in own_modules or (name in known and is_foreign):
                    return True
                known[name] = value
        return False


def _origin_of(value: object) -> str:
    """Return the module that defines this function, this class, or the class of this object."""
    # `isinstance` would ask a proxy for its class, and `functools.wraps` copies `__module__`.
    if type(value) is FunctionType:
        origin = value.__globals__.get("__name__")
    else:
        kind: Any = value if issubclass(type(value), type) else type(value)
        origin = type.__getattribute__(kind, "__dict__").get("__module__")
    return origin if type(origin) is str else ""


def _namespaces() -> Iterator[tuple[str, dict[str, Any]]]:
    for name, module in sys.modules.copy().items():
        if issubclass(type(module), ModuleType):
            yield name, object.__getattribute__(module, "__dict__")

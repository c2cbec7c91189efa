"""Imports Lightning's modules for the integration, from whichever package the script uses."""

import importlib
import importlib.util
import sys
from typing import Any

from everstep.errors import ConfigError


def import_lightning(name: str = "") -> Any:
    """Import Lightning's module `name`. Lightning comes as two packages with different names.

    The package that the script has imported wins. Otherwise any that is installed will do.
    """
    packages = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
    imported_first = sorted(packages, key=lambda package: package not in sys.modules)
    for package in imported_first:
        if importlib.util.find_spec(package) is not None:
            return importlib.import_module(f"{packages[package]}.{name}".rstrip("."))
    raise ConfigError(
        "everstep.integrations.lightning needs Lightning: "
        "pip install lightning, or pytorch-lightning"
    )


def has_own_hook(owner: object, hook: str) -> bool:
    """Return whether the script, or a library that the integration does not know, defines this hook."""
    module = getattr(getattr(owner, hook, None), "__module__", None) or "torch"
    return module.partition(".")[0] not in ("lightning", "pytorch_lightning", "torch", "everstep")

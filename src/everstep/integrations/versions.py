"""The releases of each library that its integration works with.

`make test-oldest-trainers` runs the integrations' tests with the oldest ones.
"""

import importlib
import logging
import re
from typing import Any

from everstep.errors import ConfigError

OLDEST = {
    "accelerate": "1.10",
    "datasets": "4.4",
    "lightning": "2.5",
    "pytorch_lightning": "2.5",
    "torchtitan": "0.3",
    "transformers": "4.57",
}
# Older releases of these libraries cannot work. Those of the others only get a warning, since they
# may work, and existing scripts may use them.
_REFUSED_IF_OLDER = frozenset({"torchtitan", "transformers"})
# Each release of torchtitan has changed its trainer, and where that keeps its state. With an unknown
# one, a job might train without protection, or resume wrongly. So this one and later are refused.
_FIRST_UNKNOWN = {"torchtitan": "0.6"}

log = logging.getLogger("everstep")


def check_version(library: str) -> None:
    """Raise ConfigError for an installed release that is refused. Warn of another that is too old."""
    installed = importlib.import_module(library).__version__
    unknown = _FIRST_UNKNOWN.get(library)
    if unknown is not None and _numbers(installed) >= _numbers(unknown):
        raise ConfigError(
            f"Everstep supports {library} before {unknown}, and this is {installed}. Run pip install "
            f"'{library}<{unknown}', or upgrade Everstep. Or remove {__package__}.{library} from "
            f"your config and command: `everstep run` then restarts {library} from its own checkpoints"
        )
    oldest = OLDEST[library]
    # A checkout that is not installed may call itself 0.0.0.
    if not [0, 0] < _numbers(installed) < _numbers(oldest):
        return
    needs = f"Everstep needs {library} {oldest} or newer, and this is {installed}"
    remedy = f"pip install '{library}>={oldest}'"
    if library in _REFUSED_IF_OLDER:
        raise ConfigError(f"{needs}: {remedy}")
    log.warning("%s. Continuing anyway. If the training fails, run %s", needs, remedy)


def lacks(library: str, what: str) -> ConfigError:
    """Return the error for a release that lacks something which its integration relies on."""
    installed = importlib.import_module(library).__version__
    return ConfigError(
        f"{library} {installed} has no {what}. Everstep needs {library} {OLDEST[library]} or newer: "
        "install one of the releases that `everstep help trainers` lists"
    )


def require(library: str, owner: Any, *names: str) -> None:
    """Raise ConfigError unless this class or module of the library has all of these attributes."""
    for name in names:
        if not hasattr(owner, name):
            raise lacks(library, f"{owner.__name__}.{name}")


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]

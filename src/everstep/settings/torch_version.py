"""Checks that the installed torch is supported. Subpackages that need torch call this on import."""

import logging
import re
from types import ModuleType

from everstep.errors import ConfigError

# docs/reference/compatibility.md says which tests have run on which release. pyproject.toml also
# names the oldest.
OLDEST = (2, 15)
NEWEST_TESTED = (2, 16)

_RELEASE = re.compile(r"(\d+)\.(\d+)")

_log = logging.getLogger("everstep")
_versions_warned_of: set[str] = set()


def check_torch(torch: ModuleType) -> None:
    """Raise ConfigError if the module is not torch, or too old. Warn once if it is untested.

    A newer torch only gets a warning. Everstep uses some private names of torch
    (torch_private/). A release may change those names, but most releases do not.
    """
    version = getattr(torch, "__version__", None)
    path = getattr(torch, "__file__", None)
    if _RELEASE.match(str(version)) is None:
        # A folder named torch in the working directory is imported as an empty package.
        raise ConfigError(
            f"what `import torch` found is not PyTorch: version {version}, at "
            f"{path or list(torch.__path__)}; rename it, or run from another directory"
        )
    release = release_of(str(version))
    if release < OLDEST:
        raise ConfigError(
            f"torch {version} (at {path}) is too old: Everstep needs torch {_dotted(OLDEST)} or "
            f"newer and is tested up to {_dotted(NEWEST_TESTED)}; pip install --upgrade "
            f"'torch>={_dotted(OLDEST)}'"
        )
    if release > NEWEST_TESTED and str(version) not in _versions_warned_of:
        _versions_warned_of.add(str(version))
        _log.warning(
            "torch %s is newer than %s, the newest that this Everstep was tested with; if "
            "collectives misbehave, use the tested torch release, or a newer Everstep",
            version,
            _dotted(NEWEST_TESTED),
        )


def release_of(version: str) -> tuple[int, int]:
    """Return the first two numbers of a version of torch."""
    parts = _RELEASE.match(version)
    assert parts is not None, version
    return int(parts[1]), int(parts[2])


def _dotted(release: tuple[int, int]) -> str:
    return f"{release[0]}.{release[1]}"

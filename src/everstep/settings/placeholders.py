"""Finds and replaces variables in a value that no shell has read, such as one from a file.

A config file of `everstep run` may have `$SCRATCH/logs`, for example. If a placeholder remains in a
setting, `first_in` finds it for the warning or error message.
"""

import re
from collections.abc import Mapping

# This matches $NAME, ${NAME} and ${NAME:-DEFAULT}.
VARIABLE = re.compile(
    r"\$(?P<brace>\{)?(?P<name>[A-Za-z_]\w*)(?(brace)(?::-(?P<default>[^{}]*))?\})"
)
# This also matches the placeholders of Hydra, Kubernetes, templates, Windows and sbatch.
_PLACEHOLDER = re.compile(
    r"\$[A-Za-z_]\w*|\$\{[^{}]+\}|\$\([^()]+\)|`[^`]+`|\{\{[^{}]+\}\}|%[A-Z_]{3,}%"
    r"|%[jJxAN](?![A-Za-z0-9])"
)


def expanded(text: str, environ: Mapping[str, str]) -> str:
    """Replace the variables that have a value or a default.

    Unlike in a shell the others stay, so that `$SCRATCH/logs` never becomes `/logs`.
    """

    def value_of(found: re.Match[str]) -> str:
        fallback = found[0] if found["default"] is None else found["default"]
        return environ.get(found["name"], "").strip() or fallback

    return VARIABLE.sub(value_of, text)


def first_in(text: str) -> str:
    """Return the first part of the text that some program was meant to replace, or ""."""
    found = _PLACEHOLDER.search(text)
    return found[0] if found else ""

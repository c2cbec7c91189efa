"""Tells a seed that the user has chosen from a random one, or one that is made of the job's id.

Only another chosen seed proves that a job is another experiment than the one in its directory.
"""

import contextlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

# A larger file is no configuration.
CONFIGURATION_BYTES_MAX = 1 << 20

_CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".py")
_JOB_ID = re.compile(r"job|run[-_.]?id", re.IGNORECASE)


def is_chosen(seed: int, command: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Return whether the user has asked for this seed. `command` begins with the script's path."""
    names = [name for name, value in _named_values(command[1:]) if value == str(seed)]
    # PBS appends the server's name to an id.
    variables = [name for name, it in environment.items() if it.partition(".")[0] == str(seed)]
    if any(_JOB_ID.search(it) and "id" in it.lower() for it in variables):
        return False
    if any(map(_JOB_ID.search, names)):
        return False
    if "SEED" in variables or any("seed" in it.lower() or it in ("", "-s") for it in names):
        return True
    setting = re.compile(rf"seed[^\d\n]{{0,60}}(?<![\w.]){seed}(?![\w.])", re.IGNORECASE)
    paths = [value for _, value in _named_values(command)]
    return any(setting.search(_configuration_at(it)) for it in paths)


def _named_values(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each value of a command line with the name of its option, or with ""."""
    previous = ""
    for word in words:
        name, equals, value = word.partition("=")
        if equals:
            yield name, value
        else:
            yield previous if previous.startswith("-") and "=" not in previous else "", word
        previous = word


def _configuration_at(path: str) -> str:
    """Return the text of the file, or "" if this is not the path of a readable configuration."""
    with contextlib.suppress(OSError, ValueError):
        is_file = path.endswith(_CONFIGURATIONS) and os.path.isfile(path)
        if is_file and os.path.getsize(path) <= CONFIGURATION_BYTES_MAX:
            return Path(path).read_text(errors="replace")
    return ""

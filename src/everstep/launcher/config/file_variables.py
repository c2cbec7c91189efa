"""Replaces environment variables in the values of a config file, as in `log-dir: $SCRATCH/logs`.

`everstep run` does this for `--config` and `--ft-cfg-path`. An option's *kind* is the type of its
value, and some kinds are not expanded. A job may be stored under a name with a `$`, and would not
be found under another. A command is expanded by its shell, and the script may expand its own
arguments.
"""

import os
from collections.abc import Mapping

from everstep.launcher.config import option_kinds as kinds
from everstep.settings import placeholders, spelling
from everstep.settings.rendezvous_conf import KIND_BY_KEY
from everstep.settings.spelling import Kind, Written

_KEPT_AS_WRITTEN = (
    spelling.NAME,
    spelling.VERBATIM,
    kinds.HEALTH_CHECK,
    kinds.FILTERS,
    kinds.SCRIPT_ARGUMENTS,
)


def with_variables(written: Written, kind: Kind[object], environ: Mapping[str, str]) -> Written:
    """Return a value of this kind with its variables replaced."""
    if kind is kinds.SETTINGS and isinstance(written, str) and "$" in written:
        # Each key of --rdzv-conf has a kind of its own.
        written = kinds.SETTINGS.parse(written, "--rdzv-conf")
    if isinstance(written, str):
        return _in_text(written, kind, environ)
    if isinstance(written, tuple):
        return tuple(_in_text(item, kind, environ) for item in written)
    kind_by_key = KIND_BY_KEY if kind is kinds.SETTINGS else {}
    return {
        key: _in_text(text, kind_by_key.get(spelling.key(key), kind), environ)
        for key, text in written.items()
    }


def _in_text(text: str, kind: Kind[object], environ: Mapping[str, str]) -> str:
    if kind in _KEPT_AS_WRITTEN or "$" not in text:
        return text
    # If a file really has the `$` in its path, that file is meant.
    is_existing_path = kind is spelling.PATH and os.path.lexists(spelling.path(text))
    return text if is_existing_path else placeholders.expanded(text, environ)

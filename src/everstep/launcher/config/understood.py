"""Writes the parsed value of an option as text, for `everstep config show`."""

import signal
from collections.abc import Mapping
from typing import Any

from everstep.launcher.config import option_kinds as kinds
from everstep.settings import addresses, spelling
from everstep.settings.hosts import lighthouse_url
from everstep.settings.rendezvous_conf import KIND_BY_KEY, rendezvous_conf
from everstep.settings.spelling import Kind, Written


def understood(kind: Kind[object], value: Any, written: Written) -> str:
    """Return the value in its plainest spelling, which a command line accepts too.

    `kind` is the option's type, and `written` is what `value` was parsed from. Raises ConfigError
    for a lighthouse or an --rdzv-conf that `everstep run` would refuse.
    """
    if value is None:
        return "null" if kind is spelling.LIMIT and written else ""
    if kind is kinds.NODES:
        return "{}:{}".format(*value) if ":" in written else str(value[0])
    if kind is kinds.STREAMS and isinstance(written, str) and ":" not in written:
        # One mask applies to all ranks.
        return str(value[0])
    if kind is kinds.LIGHTHOUSES and value:
        return ",".join(map(addresses.shortest, lighthouse_url(value, "--lighthouse").split(",")))
    if kind is kinds.SETTINGS:
        conf = rendezvous_conf(value)
        parsed = {key: getattr(conf, key) for key in value if key in KIND_BY_KEY}
        return ",".join(f"{key}={_plain(item)}" for key, item in (value | parsed).items())
    if kind is kinds.FILTERS:
        return ",".join(item.replace(",", ",,") for item in value)
    return _plain(value)


def _plain(value: object) -> str:
    if value is None:
        return "null"
    if isinstance(value, signal.Signals):
        return value.name
    if isinstance(value, bool):
        return str(int(value))
    if isinstance(value, float):
        return f"{value:.12g}"
    if isinstance(value, Mapping):
        return ",".join(f"{key}:{_plain(item)}" for key, item in value.items())
    if isinstance(value, frozenset):
        value = tuple(sorted(value))
    return ",".join(map(_plain, value)) if isinstance(value, tuple) else str(value)

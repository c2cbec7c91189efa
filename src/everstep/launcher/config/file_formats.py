"""Parses a config file as YAML or TOML, and leaves all of its values as text.

The option's `Kind` reads each value later. YAML 1.1 would take `1:4` for 64 and `no` for false, and
TOML would turn a script's argument `3e-4` into 0.0003.
"""

import datetime
import logging
import re
from typing import Any

from everstep.errors import ConfigError
from everstep.launcher.config.option_declaration import Unquoted

FILE_BYTES_MAX = 16 << 20
# To YAML, a no-break space is a letter. In an indentation, or after a colon or a dash, it would
# silently change the file's structure.
_MISPLACED_NO_BREAK_SPACE = re.compile("(^|[:-])\xa0")

log = logging.getLogger("everstep.launcher")


class LoneKey(str):
    """A key that stands alone within YAML's braces, without quotes and without a value."""

    __slots__ = ()


def read_yaml(path: str, where: str) -> object:
    """Return the file's document, or None if it is empty. Raises ConfigError, with `where`."""
    import yaml

    from everstep.launcher.config.yaml_aliases import check_expanded_size, take_merged_tables

    class Loader(yaml.BaseLoader):
        def construct_document(self, node: Any) -> Any:
            check_expanded_size(node, where)
            return super().construct_document(node)

        def construct_scalar(self, node: Any) -> str:
            value = str(super().construct_scalar(node))
            # `style` is the value's quote character, or the `|` or `>` of a block, or else None.
            if node.style:
                return value
            if _MISPLACED_NO_BREAK_SPACE.search(value):
                problem = "expected a space"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)
            return Unquoted(value)

        def construct_mapping(self, node: Any, deep: bool = False) -> dict[Any, Any]:
            """Apply merge keys (`<<`), warn of repeated keys, and mark each LoneKey."""
            merged: dict[Any, Any] = {}
            for source in take_merged_tables(node):
                merged |= self.construct_object(source)
            seen = set()
            for key in (key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode)):
                if key in seen:
                    log.warning("%s has %s twice; the last one is used", where, key)
                seen.add(key)
            table = merged | super().construct_mapping(node, deep)
            # `flow_style` means that the table is written in braces.
            if not node.flow_style:
                return table
            return {
                LoneKey(key) if isinstance(key, Unquoted) and value == "" else key: value
                for key, value in table.items()
            }

    content = _read_bytes(path, where)
    try:
        return yaml.load(content, Loader=Loader)
    except yaml.reader.ReaderError as error:
        raise _not_utf_8(where, content, error.position) from error
    except yaml.MarkedYAMLError as error:
        # The error's own text quotes the file, which may hold a secret.
        parts = ((error.context, error.context_mark), (error.problem, error.problem_mark))
        reason = ", ".join(
            f"{text} in line {mark.line + 1}" if mark else text for text, mark in parts if text
        )
        raise ConfigError(f"{where} is not valid YAML: {reason}{_unseen(content)}") from None
    except (RecursionError, ValueError) as error:
        raise ConfigError(f"{where} is not valid YAML: {error}") from None


def read_toml(path: str, where: str) -> object:
    """Return the file's table. Raises ConfigError, with `where`."""
    import tomllib

    content = _read_bytes(path, where)
    try:
        return _as_text(tomllib.loads(content.decode("utf-8-sig"), parse_float=str))
    except UnicodeDecodeError as error:
        raise _not_utf_8(where, error.object, error.start) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{where} is not valid TOML: {error}{_unseen(content)}") from error


def _as_text(value: object) -> object:
    """Turn all scalars into text. A boolean becomes Unquoted, like a bare `true` in YAML."""
    if isinstance(value, dict):
        return {key: _as_text(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_as_text(item) for item in value]
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    return Unquoted(str(value).lower()) if isinstance(value, bool) else str(value)


def _read_bytes(path: str, where: str) -> bytes:
    try:
        with open(path, "rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{where} cannot be read: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(
            f"{where} has more than {FILE_BYTES_MAX >> 20} MiB; is it the right file?"
        )
    return content


def _unseen(content: bytes) -> str:
    """Return a sentence on the first no-break space of a refused file, since no editor shows one."""
    before, found, _ = content.partition("\xa0".encode())
    line = before.count(b"\n") + 1
    return f". Line {line} has a no-break space: type a plain one" if found else ""


def _not_utf_8(where: str, content: bytes, position: int) -> ConfigError:
    line = content.count(b"\n", 0, position) + 1
    return ConfigError(f"{where} has invalid characters in line {line}: save it as UTF-8")

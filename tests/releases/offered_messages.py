"""The messages on the last release's links, and whether today's can be exchanged with them.

    message hello: report nonce store? recovery?
    array RoundInfo: round rank size store restarts?

A message is named by its tag, or else by its class. A field with `?` has a default. The fields of
an array travel by their positions.
"""

import functools
from collections.abc import Iterator

import msgspec


@functools.cache
def offered() -> frozenset[str]:
    from everstep.link.websocket import auth, codec

    roots = [codec.LinkMessage, auth.Challenge, auth.Answer, auth.Accepted]
    messages = [one for root in roots for one in getattr(root, "__args__", [root])]
    return frozenset(line for one in messages for line in _lines(msgspec.inspect.type_info(one)))


def _lines(info: object) -> Iterator[str]:
    """Yield a line for each Struct within this type."""
    if isinstance(info, msgspec.inspect.StructType):
        fields = " ".join(field.encode_name + "?" * (not field.required) for field in info.fields)
        kind = "array" if info.array_like else "message"
        yield f"{kind} {info.tag or info.cls.__name__}: {fields}".strip()
    if isinstance(info, tuple):
        for item in info:
            yield from _lines(item)
    elif isinstance(info, msgspec.Struct):
        for name in info.__struct_fields__:
            if name != "default":
                yield from _lines(getattr(info, name))


def why_broken(line: str) -> str:
    """Return why this message of a release and today's do not understand each other, or ""."""
    heading = line.partition(":")[0] + ":"
    today = next((now for now in offered() if now.startswith(heading)), None)
    return "it is gone" if today is None else why_misread(line, today)


def why_misread(old_line: str, new_line: str) -> str:
    old, new = (line.partition(":")[2].split() for line in (old_line, new_line))
    old_names, new_names = ([field.rstrip("?") for field in fields] for fields in (old, new))
    if old_line.startswith("array") and new_names[: len(old)] != old_names:
        return "its fields have moved"
    if lacking := [field for field in new if "?" not in field and field not in old]:
        return f"{lacking[0]} has no default"
    if needed := [field for field in old if "?" not in field and field not in new_names]:
        return f"{needed[0]} is gone, and that release needs it"
    return ""

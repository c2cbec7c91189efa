"""The Python names that a manual shows, as lines of text, and what has changed of such a line.

name everstep:Manager.is_running
call everstep:Optimizer(manager, optimizer, *, name='optimizer')
value everstep.exit_codes:ExitCode.STUCK = 95
"""

import ast
import enum
import importlib
import inspect
import re
import typing
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from types import ModuleType

Parameter = inspect.Parameter
# It stands for a default that is no plain value. Only its runtime is compared.
SOME_DEFAULT = ...


def offered(pages: str, api_page: str) -> set[str]:
    """Return the lines of the installed release. `pages` is the text of its manual."""
    sections = dict(part.split("\n", 1) for part in api_page.split("\n## ")[1:])
    lines: set[str] = set()
    for module, name in _shown_places(pages):
        # A class with a section on the API page shows its members there.
        headings = (f"{module.rpartition('.')[2]}.{name}", name)
        text = next((sections[it] for it in headings if it in sections), pages)
        thing = getattr(importlib.import_module(module), name)
        lines.update(_lines(f"{module}:{name}", thing, text))
    return lines


def _shown_places(pages: str) -> Iterator[tuple[str, str]]:
    """Yield the module and the name of all that `__all__` has and that the pages name."""
    import everstep

    yield from (("everstep", name) for name in everstep.__all__)
    paths = set(re.findall(r"\beverstep(?:\.\w+)+", pages))
    for module, names in re.findall(r"from (everstep[\w.]*) import ([\w, ]+)", pages):
        paths.update(f"{module}.{name.split()[0]}" for name in names.split(",") if name.strip())
    for path in sorted(paths):
        yield from _places_of(path, pages)


def _places_of(path: str, pages: str) -> Iterator[tuple[str, str]]:
    """Yield the name that a dotted path leads to, or the names of the module that it is."""
    if module := _module(path):
        own = [name for name, it in vars(module).items() if getattr(it, "__module__", "") == path]
        # A module that is run has no names to offer.
        if f"-m {path}" in pages:
            yield path, "__name__"
            return
        for name in getattr(module, "__all__", own):
            if re.search(rf"`(\w+\.)*{name}\b", pages):
                yield path, name
        return
    home, _, name = path.rpartition(".")
    if module := _module(home):
        yield from [(home, name)] if hasattr(module, name) else []
    elif "." in home:
        yield from _places_of(home, pages)


def _module(path: str) -> ModuleType | None:
    try:
        return importlib.import_module(path)
    except ModuleNotFoundError as error:
        if not error.name.startswith("everstep"):
            raise
        return None


def _lines(place: str, thing: object, text: str) -> Iterator[str]:
    if isinstance(thing, enum.Enum):
        yield f"value {place} = {thing.value!r}"
        return
    is_ours = getattr(thing, "__module__", "").startswith("everstep")
    signature = _signature(thing) if is_ours else None
    yield f"name {place}" if signature is None else f"call {place}{signature}"
    if is_ours and inspect.isclass(thing):
        for name in _public_members(thing):
            member = getattr(thing, name, None)
            is_shown = name.startswith("__") or re.search(rf"[`.]{name}[`(\n]", text)
            if is_shown or isinstance(member, enum.Enum):
                yield from _lines(f"{place}.{name}", member, text)


def _public_members(cls: type) -> list[str]:
    names = set(getattr(cls, "__members__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith("everstep"):
            names.update(vars(base), get_annotations(base, format=Format.FORWARDREF))
    protocols = ("__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__bool__")
    return sorted(name for name in names if not name.startswith("_") or name in protocols)


def _signature(thing: object) -> inspect.Signature | None:
    """Return the signature without annotations, or None for what a program does not call."""
    if not callable(thing) or isinstance(thing, enum.EnumMeta):
        return None
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:
        return None
    return inspect.Signature(
        [
            parameter.replace(annotation=Parameter.empty, default=_plain(parameter.default))
            for each in parameters
            for parameter in _unpacked(each)
        ]
    )


def _unpacked(parameter: Parameter) -> list[Parameter]:
    """Return the parameter, or the keywords of a checkpointer that its `**options` stands for."""
    if typing.get_origin(parameter.annotation) is not typing.Unpack:
        return [parameter]
    (kind,) = typing.get_args(parameter.annotation)
    defaults = inspect.getmodule(kind).DEFAULTS
    return [
        Parameter(it, Parameter.KEYWORD_ONLY, default=defaults[it]) for it in kind.__annotations__
    ]


def _plain(default: object) -> object:
    if default is Parameter.empty:
        return default
    try:
        return ast.literal_eval(repr(default))
    except ValueError, SyntaxError:
        return SOME_DEFAULT


def changed_names(line: str) -> list[str]:
    """Return the names in this line that are gone, or that mean something else today."""
    kind, module, path, rest = re.fullmatch(r"(\w+) ([\w.]+):([\w.]+)(.*)", line).groups()
    thing = _module(module)
    if thing is None:
        return [module]
    for name in path.split("."):
        if not hasattr(thing, name) and not _is_of_instances(thing, name):
            return [name]
        thing = getattr(thing, name, None)
    if kind == "value" and rest != f" = {thing.value!r}":
        return [name]
    if kind == "call":
        signature = _signature(thing)
        return [name] if signature is None else changed_arguments(_parse_signature(rest), signature)
    return []


def _is_of_instances(cls: object, name: str) -> bool:
    """Say whether the class declares this attribute, or its constructor assigns it."""
    for base in getattr(cls, "__mro__", ()):
        constructor = getattr(vars(base).get("__init__"), "__code__", None)
        if name in (
            *get_annotations(base, format=Format.FORWARDREF),
            *getattr(constructor, "co_names", ()),
        ):
            return True
    return False


def _parse_signature(text: str) -> inspect.Signature:
    scope: dict[str, object] = {}
    exec(f"def function{text}: pass", scope)
    return inspect.signature(scope["function"])


def changed_arguments(old: inspect.Signature, new: inspect.Signature) -> list[str]:
    """Return the arguments that make a call of `old` fail with `new`, or mean something else."""
    variable = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    kinds = {it.kind for it in new.parameters.values()}
    positional = [
        it.name for it in new.parameters.values() if it.kind <= Parameter.POSITIONAL_OR_KEYWORD
    ]

    def has_changed(position: int, was: Parameter) -> bool:
        now = new.parameters.get(was.name)
        if was.kind in variable:
            return was.kind not in kinds
        if now is None:
            return was.kind is not Parameter.KEYWORD_ONLY or Parameter.VAR_KEYWORD not in kinds
        if was.kind is not Parameter.KEYWORD_ONLY and positional[position:][:1] != [was.name]:
            return True
        return was.default is not Parameter.empty and now.default != was.default

    changed = [it.name for at, it in enumerate(old.parameters.values()) if has_changed(at, it)]
    added = [it for it in new.parameters.values() if it.name not in old.parameters]
    return changed + [it.name for it in added if it.default is it.empty and it.kind not in variable]

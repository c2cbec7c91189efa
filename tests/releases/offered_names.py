"""The Python names that a release offers, as lines of text, and whether such a line still holds.

    name everstep:Manager.is_running
    call everstep:Optimizer(manager, optimizer, *, name='optimizer')
    value everstep.exit_codes:ExitCode.STUCK = 95

This file also runs in the Python of an old release, so it knows Everstep by inspection alone.
"""

import ast
import enum
import importlib
import inspect
import pkgutil
import re
from collections.abc import Iterator
from types import ModuleType

Parameter = inspect.Parameter
# It stands for a default that is no plain value. Only its runtime is compared.
SOME_DEFAULT = ...
# Programs are handed objects of these classes, and the pages speak of the objects.
HANDED_OUT = {
    "everstep.recovery": ("Arrival", "Fetching", "Peer", "Place", "Snapshot", "Transfer"),
    "everstep.train.manager": ("AllReduce",),
}
# Pages name the classes of these modules without saying where they are.
NAMED_BARE = (
    "everstep.config",
    "everstep.settings.config",
    "everstep.errors",
    "everstep.link.node",
)


def offered(pages: str) -> set[str]:
    """Return the lines of the installed release. `pages` is the text of its manual."""
    lines: set[str] = set()
    listed: set[int] = set()
    for module, name in _offered_places(pages):
        thing = getattr(importlib.import_module(module), name)
        if id(thing) in listed:
            lines.add(f"name {module}:{name}")
        else:
            lines.update(_lines(f"{module}:{name}", thing))
        listed.add(id(thing))
    return lines


def _offered_places(pages: str) -> Iterator[tuple[str, str]]:
    """Yield module and name of all that `__all__` has and that the pages name."""
    import everstep

    for name in everstep.__all__:
        yield "everstep", name
        if name in everstep._HOMES:
            yield everstep._HOMES[name], name

    paths = set(re.findall(r"\beverstep(?:\.\w+)+", pages))
    for module, names in re.findall(r"from (everstep[\w.]*) import ([\w, ]+)", pages):
        paths.update(f"{module}.{name.split()[0]}" for name in names.split(",") if name.strip())
    modules = _modules()
    for path in sorted(paths):
        yield from _places_of(path, modules, pages)

    for module, names in HANDED_OUT.items():
        yield from ((module, name) for name in names)
    words = set(re.findall(r"[`(]([A-Z][a-z]\w+)[`.(]", pages))
    for module in filter(modules.__contains__, NAMED_BARE):
        for name in sorted(words & vars(modules[module]).keys()):
            is_here = vars(modules[module])[name].__module__ == module
            if is_here or name == "CloseScope":
                yield module, name


def _places_of(path: str, modules: dict[str, ModuleType], pages: str) -> Iterator[tuple[str, str]]:
    """Yield the name that a dotted path leads to, or the names of the module that it is."""
    if path in modules:
        module = modules[path]
        own = [name for name, it in vars(module).items() if getattr(it, "__module__", "") == path]
        # A module that is run has no names to offer.
        if f"-m {path}" in pages:
            yield path, "__name__"
            return
        for name in getattr(module, "__all__", own):
            if re.search(rf"(?<![/\w]){name}\b", pages):
                yield path, name
        return
    home, _, name = path.rpartition(".")
    if home in modules and hasattr(modules[home], name):
        yield home, name
    elif home not in modules and "." in home:
        yield from _places_of(home, modules, pages)


def _modules() -> dict[str, ModuleType]:
    """Import every module of the package, but those whose trainer is not installed."""
    import everstep

    modules = {}
    for found in pkgutil.walk_packages(everstep.__path__, "everstep."):
        if not found.name.endswith("__main__"):
            try:
                modules[found.name] = importlib.import_module(found.name)
            except ModuleNotFoundError:
                continue
    return modules


def _lines(place: str, thing: object) -> Iterator[str]:
    if isinstance(thing, enum.Enum):
        yield f"value {place} = {thing.value!r}"
        return
    is_ours = getattr(thing, "__module__", "").startswith("everstep")
    signature = _signature(thing) if is_ours else None
    yield f"name {place}" if signature is None else f"call {place}{signature}"
    if is_ours and inspect.isclass(thing):
        for name in _public_members(thing):
            yield from _lines(f"{place}.{name}", getattr(thing, name, None))


def _public_members(cls: type) -> list[str]:
    names = set(getattr(cls, "__members__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith("everstep"):
            names.update(vars(base), vars(base).get("__annotations__", ()))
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
            for parameter in parameters
        ]
    )


def _plain(default: object) -> object:
    if default is Parameter.empty:
        return default
    try:
        return ast.literal_eval(repr(default))
    except (ValueError, SyntaxError):
        return SOME_DEFAULT


def why_broken(line: str) -> str:
    """Return why a program that relies on this line fails today, or "" if the line holds."""
    kind, module, path, rest = re.fullmatch(r"(\w+) ([\w.]+):([\w.]+)(.*)", line).groups()
    try:
        thing = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if not error.name.startswith("everstep"):
            raise
        return "the module is gone"
    for name in path.split("."):
        if not hasattr(thing, name) and not _is_of_instances(thing, name):
            return f"{name} is gone"
        thing = getattr(thing, name, None)
    if kind == "value" and rest != f" = {thing.value!r}":
        return f"it is {thing.value!r} now"
    if kind == "call":
        return why_calls_fail(_parse_signature(rest), _signature(thing))
    return ""


def _is_of_instances(cls: object, name: str) -> bool:
    """Say whether the class declares this attribute, or its constructor assigns it."""
    for base in getattr(cls, "__mro__", ()):
        constructor = getattr(vars(base).get("__init__"), "__code__", None)
        if name in (*vars(base).get("__annotations__", ()), *getattr(constructor, "co_names", ())):
            return True
    return False


def _parse_signature(text: str) -> inspect.Signature:
    scope: dict[str, object] = {}
    exec(f"def function{text}: pass", scope)
    return inspect.signature(scope["function"])


def why_calls_fail(old: inspect.Signature, new: inspect.Signature | None) -> str:
    """Return why a call that `old` allowed fails or means something else with `new`, or ""."""
    if new is None:
        return "it cannot be called"
    kinds = {parameter.kind for parameter in new.parameters.values()}
    positional = [
        parameter.name
        for parameter in new.parameters.values()
        if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD
    ]
    for position, was in enumerate(old.parameters.values()):
        now = new.parameters.get(was.name)
        if was.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            if was.kind not in kinds:
                return f"{was} is gone"
        elif now is None:
            if was.kind is not Parameter.KEYWORD_ONLY or Parameter.VAR_KEYWORD not in kinds:
                return f"{was.name} is gone"
        elif was.kind is not Parameter.KEYWORD_ONLY and positional[position:][:1] != [was.name]:
            return f"{was.name} has moved"
        elif was.default is not Parameter.empty and now.default != was.default:
            return f"the default of {was.name} has changed"
    for now in new.parameters.values():
        is_variable = now.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
        if now.name not in old.parameters and now.default is Parameter.empty and not is_variable:
            return f"{now.name} is new and has no default"
    return ""

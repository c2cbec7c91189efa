"""The `event` values and the keys of JSON logs, by which alerts select lines.

    log: level                  a key that does not depend on the event
    log event node gone         a value of `event`
    log event node gone: why    a key of that event
    log event *: cause          a key of the events that `everstep events` prints too

No small job logs every event, so they are read from the source.
"""

import ast
import json
import logging
from collections.abc import Iterator
from pathlib import Path

import msgspec

import everstep


def offered() -> set[str]:
    lines = {f"log: {key}" for key in _common_keys()}
    for event, keys in [*_job_events(), *_events_in_source()]:
        lines |= {f"log event {event}", *(f"log event {event}: {key}" for key in keys)}
    return lines


def _common_keys() -> set[str]:
    """Return the keys of a worker's line about an exception."""
    from everstep.logs import JobLog, JsonFormatter

    logger = logging.getLogger("everstep")
    _, extra = JobLog(logger, lambda: ("job", "group", 0, 0)).describe("text", {})
    error = (ValueError, ValueError(), None)
    record = logger.makeRecord(logger.name, logging.ERROR, "", 0, "text", (), error, extra=extra)
    return set(json.loads(JsonFormatter().format(record)))


def _job_events() -> Iterator[tuple[str, set[str]]]:
    """Yield the job's events, which the lighthouse logs too. All kinds share one set of keys."""
    from everstep.core.events import EventKind, JobEvent

    for kind in EventKind:
        yield JobEvent(kind=kind).line.event, set()
    values = {field.name: "set" for field in msgspec.structs.fields(JobEvent)}
    yield "*", set(JobEvent(**values | {"kind": next(iter(EventKind))}).line.fields)


def _events_in_source() -> Iterator[tuple[str, set[str]]]:
    """Yield each event that a `Log`, or the lighthouse's `_log_event`, is given by name."""
    package = Path(everstep.__file__).parent
    files = [*package.glob("core/**/*.py"), *package.glob("lighthouse/*.py")]
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_text("utf-8")))]
    classes = [it for it in nodes if isinstance(it, ast.ClassDef)]
    makers = {"Log", "_log_event", *(it.name for it in classes if "Log" in map(_name, it.bases))}
    for function in (it for it in nodes if isinstance(it, ast.FunctionDef | ast.AsyncFunctionDef)):
        for call in ast.walk(function):
            if isinstance(call, ast.Call) and _name(call.func) in makers:
                event, fields = call.args[:2]
                if isinstance(event, ast.Constant):
                    yield str(event.value), set(_keys(fields, function))


def _name(node: ast.expr) -> str:
    return ast.unparse(node).rpartition(".")[2]


def _keys(fields: ast.expr, function: ast.AST) -> Iterator[str]:
    """Yield the keys that this dict may have, following the function's variables."""
    if isinstance(fields, ast.Dict):
        for key, value in zip(fields.keys, fields.values, strict=True):
            yield from _keys(value, function) if key is None else [ast.literal_eval(key)]
        return
    assert isinstance(fields, ast.Name), f"write the keys of `{ast.unparse(fields)}` in a dict"
    keys = []
    for node in ast.walk(function):
        match node:
            case ast.Assign([ast.Name(fields.id)], value) | ast.AnnAssign(
                ast.Name(fields.id), _, value
            ):
                keys += _keys(value, function)
            case ast.Subscript(ast.Name(fields.id), ast.Constant(key), ast.Store()):
                keys.append(key)
    assert keys, f"the keys of `{fields.id}` in line {fields.lineno} were not found"
    yield from keys

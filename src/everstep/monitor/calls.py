"""Reports the calls of a library's function, without replacing that function."""

import collections
import inspect
import sys
from collections.abc import Callable, Mapping
from types import CodeType
from typing import Any

# Python reserves the ids 0, 1, 2 and 5 of `sys.monitoring` for debuggers, profilers and the like.
_TOOL = 4
_NAME = "everstep"
_EVENTS = sys.monitoring.events
_ENTRIES = (_EVENTS.PY_START, _EVENTS.PY_RESUME)
_EXITS = (_EVENTS.PY_RETURN, _EVENTS.PY_YIELD)

# A listener gets the function's variables, which include its arguments. It must not raise.
# After the function, its result has the name "return".
Listener = Callable[[Mapping[str, Any]], object]

_before: dict[CodeType, Listener] = {}
_after: dict[CodeType, Listener] = {}


def listen(function: Any, before: Listener, after: Listener | None = None) -> Callable[[], None]:
    """Call `before` when the Python function begins or resumes, and `after` when it returns or yields.

    Return a function that ends this. Nothing is reported if another tool has taken Everstep's id.
    """
    if sys.monitoring.get_tool(_TOOL) is None:
        sys.monitoring.use_tool_id(_TOOL, _NAME)
        for event in (*_ENTRIES, *_EXITS):
            sys.monitoring.register_callback(
                _TOOL, event, _on_exit if event in _EXITS else _on_entry
            )
    if sys.monitoring.get_tool(_TOOL) != _NAME:
        return lambda: None
    code = inspect.unwrap(function).__code__
    _before[code] = before
    if after is not None:
        _after[code] = after
    sys.monitoring.set_local_events(_TOOL, code, sum(_ENTRIES + _EXITS if after else _ENTRIES))
    return lambda: sys.monitoring.set_local_events(_TOOL, code, 0)


def _on_entry(code: CodeType, _: int) -> None:
    _before[code](sys._getframe(1).f_locals)


def _on_exit(code: CodeType, _: int, result: object) -> None:
    _after[code](collections.ChainMap({"return": result}, sys._getframe(1).f_locals))

"""Reports the calls of a library's function, without replacing that function."""

import sys
from collections.abc import Callable, Mapping
from types import CodeType
from typing import Any

# Python reserves the ids 0, 1, 2 and 5 of `sys.monitoring` for debuggers, profilers and the like.
_TOOL = 4
_NAME = "everstep"
_START = sys.monitoring.events.PY_START
_RETURN = sys.monitoring.events.PY_RETURN

# A listener gets the function's variables, which include its arguments. It must not raise.
Listener = Callable[[Mapping[str, Any]], object]

_before: dict[CodeType, Listener] = {}
_after: dict[CodeType, Listener] = {}


def listen(function: Any, before: Listener, after: Listener | None = None) -> Callable[[], None]:
    """Call `before` when the Python function begins, and `after` when it returns.

    Return a function that ends this. Nothing is reported if another tool has taken Everstep's id.
    """
    if sys.monitoring.get_tool(_TOOL) is None:
        sys.monitoring.use_tool_id(_TOOL, _NAME)
        sys.monitoring.register_callback(_TOOL, _START, _on_start)
        sys.monitoring.register_callback(_TOOL, _RETURN, _on_return)
    if sys.monitoring.get_tool(_TOOL) != _NAME:
        return lambda: None
    while hasattr(function, "__wrapped__"):
        function = function.__wrapped__
    code = function.__code__
    _before[code] = before
    if after is not None:
        _after[code] = after
    sys.monitoring.set_local_events(_TOOL, code, _START if after is None else _START | _RETURN)
    return lambda: sys.monitoring.set_local_events(_TOOL, code, 0)


def _on_start(code: CodeType, _: int) -> None:
    _before[code](sys._getframe(1).f_locals)


def _on_return(code: CodeType, *_: object) -> None:
    _after[code](sys._getframe(1).f_locals)

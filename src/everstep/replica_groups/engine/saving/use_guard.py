"""Notices when a script uses its modules for anything but training, as for an export or a test."""

import threading
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle


class UseGuard:
    """Hooks that call `on_use` before a `state_dict()`, a copy, or a pass that does not train.

    They watch the thread that has set them, and a pass that trains removes them.
    """

    def __init__(self, on_use: Callable[[], None]) -> None:
        self._on_use = on_use
        self._handles: list[RemovableHandle] = []
        self._thread = threading.current_thread()

    def watch(self, modules: Iterable[torch.nn.Module]) -> None:
        self.stop()
        self._thread = threading.current_thread()
        for part in (part for module in modules for part in module.modules()):
            self._handles.append(part.register_forward_pre_hook(self._before_forward))
            self._handles.append(part.register_state_dict_pre_hook(self._before_use))  # type: ignore[no-untyped-call]

    def stop(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _before_forward(self, module: torch.nn.Module, _: object) -> None:
        if module.training and torch.is_grad_enabled():
            self.stop()
        else:
            self._before_use()

    def _before_use(self, *_: object) -> None:
        if threading.current_thread() is self._thread:
            self._on_use()

    def __reduce_ex__(self, protocol: Any) -> Any:
        """A module that is pickled or copied takes its hooks along. There they do nothing."""
        self._before_use()
        return _Unused, ()


class _Unused:
    """The UseGuard in a copy of a module."""

    def _before_forward(self, *_: object) -> None: ...

    def _before_use(self, *_: object) -> None: ...

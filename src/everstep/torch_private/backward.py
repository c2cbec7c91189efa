"""Runs code at the end of a backward pass, and tells one backward pass from another.

The engine needs this to finish reducing the gradients before the script's `backward()` returns.
These private names are used:

`Variable._execution_engine.queue_callback`: there is no other way to run code when `backward()`
has computed everything but has not returned. torch's own FSDP uses it.

`_current_graph_task_id` and `_current_autograd_node`: they tell whether a backward pass runs
within another one.

`RemovableHandle.hooks_dict_ref`: nothing public lets a hook run after those that come later.
"""

from collections.abc import Callable, Iterable

import torch
from torch.utils.hooks import RemovableHandle


def queue_backward_callback(callback: Callable[[], None]) -> None:
    """Run `callback` once when the current backward pass has computed every gradient.

    Call this from a hook within a backward pass. Anywhere else torch raises RuntimeError. The
    callback runs before `backward()` returns, and what it raises comes out of `backward()`.
    """
    torch.autograd.Variable._execution_engine.queue_callback(callback)


# In a hook this returns the id of the thread's backward pass, and anywhere else -1. A backward pass
# within another one has an id of its own.
backward_pass_id = torch._C._current_graph_task_id


def enclosing_backward_node() -> torch.autograd.graph.Node | None:
    """Return the node of an outer backward pass that has started the current one, if there is one.

    Call this in a callback of `queue_backward_callback`. There is an outer pass when activation
    checkpoints are reentrant, since they call `backward()` within the backward pass.
    """
    return torch._C._current_autograd_node()


def put_last(handles: Iterable[RemovableHandle]) -> None:
    """Let each of these hooks run after the other hooks of its tensor."""
    for handle in handles:
        hooks = handle.hooks_dict_ref()
        if hooks is not None and len(hooks) > 1 and handle.id in hooks:
            # autograd reads the plain dict, whose order `move_to_end` would not change.
            hooks[handle.id] = hooks.pop(handle.id)

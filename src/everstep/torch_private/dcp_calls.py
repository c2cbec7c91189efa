"""Gives access to the calls of `torch.distributed.checkpoint.save` and `load`.

A converted script needs that, since torch would divide the work among all ranks, and some may be
down (replica_groups/world/own_checkpoints.py).

A script may have imported the two functions by name. But each hands its work to a private function
of its module, which it looks up at every call, and which does all the collectives.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from everstep.signatures import signature_of
from everstep.torch_private.patches import Undo, replace

# This is given torch's private function, and the arguments of the call by their names.
Handler = Callable[[Callable[..., Any], dict[str, Any]], Any]


def intercept_dcp(*, save: Handler, load: Handler) -> Undo:
    """Pass every save and every load to these functions."""
    # This import takes a second. Most of that is shared with the script's optimizer.
    from torch.distributed.checkpoint import state_dict_loader, state_dict_saver

    undo = contextlib.ExitStack()
    undo.callback(replace(state_dict_saver, "_save_state_dict", lambda it: _handled(it, save)))
    undo.callback(replace(state_dict_loader, "_load_state_dict", lambda it: _handled(it, load)))
    return undo.close


def _handled(function: Callable[..., Any], handler: Handler) -> Callable[..., Any]:
    signature = signature_of(function)
    return lambda *args, **kwargs: handler(function, signature.bind(*args, **kwargs).arguments)


def saved_keys(state: Mapping[str, Any]) -> list[str]:
    """Return the names under which a checkpoint holds the values of this nested state."""
    from torch.distributed.checkpoint._nested_dict import flatten_state_dict

    flat, _ = flatten_state_dict(dict(state))
    return sorted(flat)

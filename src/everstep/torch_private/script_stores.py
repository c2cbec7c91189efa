"""Lets `es.restartable` end a function that waits for a TCPStore, and use the store afterwards.

torch waits for a store in C++, where no signal ends the wait. There are two kinds of wait:

- A new store waits to connect to its server. `override_env_rendezvous` moves this wait into Python.
- A connected store waits for an answer, as in `get`. inprocess/ ends this wait by shutting down the
  store's socket. It finds the stores with `ports_of_stores`, and later repairs them with
  `reconnect_store`.

These private names are used:

`_rendezvous_handlers`: a plain `init_process_group()` dials a store through the handler of
"env://", and retries for half an hour if that store has gone. So we replace the handler, which
the public `register_rendezvous_handler` refuses to do.

`TCPStore.__init__` is replaced within `override_env_rendezvous`, since the original keeps trying to
connect until its timeout.
"""

import contextlib
import functools
import os
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import FrameType
from typing import Any

import torch
import torch.distributed
from torch._C import _distributed_c10d as _c10d
from torch._C._distributed_c10d import Store
from torch.distributed.rendezvous import _rendezvous_handlers

from everstep.core.types import Address, joined
from everstep.net.sockets import OpenSocket, is_open, open_and_identify

_POLL_INTERVAL_S = 0.001
# `_await_server` doubles the interval after each try, up to this maximum.
_POLL_INTERVAL_MAX_S = 0.5


@contextlib.contextmanager
def override_env_rendezvous(get_store: Callable[[], tuple[Store, int, int]]) -> Iterator[None]:
    """Let a plain `init_process_group()` within the block use what `get_store` returns.

    `get_store` returns the store, the rank and the world size.

    The block also changes how a new TCPStore client waits for its server. torch would sleep in C++,
    where nothing can interrupt it. Here it waits in Python, where an exception can end the wait.
    """
    name = "env"
    original_handler = _rendezvous_handlers[name]
    original_init = _c10d.TCPStore.__init__

    def init(
        store: Store,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        timeout: timedelta = timedelta(seconds=300),
        *rest: Any,
        **options: Any,
    ) -> None:
        if not is_master:
            _await_server(host_name, port, timeout.total_seconds())
        arguments = (host_name, port, world_size, is_master, timeout, *rest)
        original_init(store, *arguments, **options)  # type: ignore[arg-type]

    # torch expects an iterator from a handler, and takes its first item.
    _rendezvous_handlers[name] = lambda *_, **__: iter([get_store()])
    _c10d.TCPStore.__init__ = init  # type: ignore[method-assign, assignment]
    try:
        yield
    finally:
        _rendezvous_handlers[name] = original_handler
        _c10d.TCPStore.__init__ = original_init  # type: ignore[method-assign]


def _await_server(host: str, port: int, timeout_s: float) -> None:
    """Wait until `host:port` accepts connections. Raise torch's error at the timeout."""
    deadline = time.monotonic() + timeout_s
    pause_s = _POLL_INTERVAL_S
    while True:
        try:
            remaining_s = max(_POLL_INTERVAL_S, deadline - time.monotonic())
            socket.create_connection((host, port), remaining_s).close()
            return
        except OSError as error:
            if time.monotonic() >= deadline:
                raise torch.distributed.DistNetworkError(
                    f"no store answered at {joined((host, port))} within {timeout_s:g} s: {error}"
                ) from None
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _POLL_INTERVAL_MAX_S)


def ports_of_stores(frame: FrameType | None) -> set[int]:
    """Return the ports of the TCPStores in which the thread with this stack may be waiting.

    torch keeps no list of stores. So this looks at the local and global variables of each function
    on the stack, and at the attributes of its `self`.
    """
    ports = set()
    while frame is not None:
        # Skip this folder's frames. While our own `init` above waits for the server, its `store` is
        # only half built, and has no port to read.
        if os.path.dirname(frame.f_code.co_filename) != os.path.dirname(__file__):
            variables = [*frame.f_locals.values(), *frame.f_globals.values()]
            variables += getattr(frame.f_locals.get("self"), "__dict__", {}).values()
            for store in variables:
                while type(store) is _c10d.PrefixStore:
                    store = store.underlying_store
                if type(store) is _c10d.TCPStore:
                    ports.add(store.port)
        frame = frame.f_back
    return ports


def reconnect_store(old_socket: OpenSocket, address: Address, timeout_s: float) -> None:
    """Replace a TCPStore's connection after its shutdown, keeping the same descriptor.

    The script's store object thus works again. It does not notice the swap, since it keeps nothing
    of the connection but the descriptor. Raise OSError or RuntimeError if its server has gone.
    """
    open_it = functools.partial(
        _c10d.TCPStore, *address, wait_for_workers=False, timeout=timedelta(seconds=timeout_s)
    )
    # Open a second store, and find its socket. `_store` keeps that socket open until the `dup2`.
    _store, replacement = open_and_identify(open_it, lambda ends: ends.remote == address)
    # If the old socket was closed meanwhile, its descriptor may belong to another file by now.
    if is_open(old_socket):
        os.dup2(replacement.fd, old_socket.fd, inheritable=False)

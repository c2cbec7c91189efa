"""Holds the shims that keep the APIs of earlier releases working.

A program written for an earlier release must keep working (docs/reference/compatibility.md). A shim
may log one line that names the replacement (`say_outdated`). Shims of a line or two are not here,
but where they are used. launcher/config/former_options.py adapts the former options of `everstep
run`.

Every layer may import this file, so importing it must load neither a higher layer nor torch.
"""

import dataclasses
import datetime
import enum
import functools
import hmac
import logging
import re
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from everstep.core.types import host_and_port, joined
from everstep.errors import ConfigError
from everstep.net import peer_auth

if TYPE_CHECKING:
    from torch.distributed import Store  # type: ignore[attr-defined]

P = ParamSpec("P")
T = TypeVar("T")

ROUND_STORE_TIMEOUT = datetime.timedelta(seconds=300)

# The command `everstep admit` and the setting `crash_loop_limit` are still accepted, but have no
# effect. Whoever uses them is told this.
NO_CRASH_LOOPS = (
    "the lighthouse no longer delays failing groups; `everstep run --max-restarts N` stops "
    "restarting a group that fails repeatedly"
)

log = logging.getLogger("everstep")


@functools.cache
def say_outdated(old: str, remedy: str) -> None:
    """Warn that `old` is outdated and name the remedy, once in each process."""
    log.warning("%s is outdated: %s", old, remedy)


# ---- the training loop


def takes_before_step(decide: Callable[P, T]) -> Callable[P, T]:
    """Make `Manager.decide` also accept the arguments of 0.1.0: `(before_step, objection)`."""

    @functools.wraps(decide)
    def adapted(manager: Any, *args: Any, before_step: Any = None, **kwargs: Any) -> T:
        if args and not isinstance(args[0], str):
            before_step = args[0]
            args = args[1:]
        if before_step is not None:
            run_before_step(manager._api, before_step)
        call: Callable[..., T] = decide
        return call(manager, *args, **kwargs)

    return adapted  # type: ignore[return-value]


def run_before_step(engine: Any, before_step: Callable[[], object]) -> None:
    """Call `before_step` as 0.1.0 did: when all reductions of the step have their results."""
    say_outdated("before_step", "call that function yourself, between backward() and step()")
    engine.begin_work()
    engine.end_batches()
    if engine.has_open_step:
        engine.complete_reductions()
    before_step()


def leaders_store(host: str, port: int, timeout: datetime.timedelta) -> "Store":
    """Support the variable EVERSTEP_GROUP_LEADER of 0.1.0, by hosting a store at that address.

    The variable serves ranks that were started without a launcher. Their rank 0 calls this.
    """
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    # By itself a TCPStore would listen on every address of this machine.
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host, port), family=family)
    except OSError as error:
        raise ConfigError(
            f"rank 0 cannot listen at EVERSTEP_GROUP_LEADER={joined((host, port))}: "
            f"{error.strerror}; give an address of its machine, with a free port"
        ) from error
    return TCPStore(
        host,
        port,
        is_master=True,
        timeout=timeout,
        wait_for_workers=False,
        master_listen_fd=listener.detach(),
    )


# ---- recovery transports


@dataclasses.dataclass(frozen=True)
class TransferAuth:
    """Signs and verifies with the job token, for recovery transports that were written for 0.1.0.

    Such a transport finds this object in `Place.auth` (replica_groups/recovery/transport.py).
    """

    token: bytes = dataclasses.field(repr=False)

    def sign(self, *parts: bytes) -> bytes:
        return peer_auth.sign(self.token, *parts)

    def verify(self, mac: bytes, *parts: bytes) -> bool:
        return hmac.compare_digest(mac, self.sign(*parts))


# ---- custom agents that use NodeClient


class CloseScope(str, enum.Enum):
    """The argument `scope` of `NodeClient.close` in 0.1.0, which says what the call ends."""

    # The round that this node is in. All nodes may join the next one.
    ROUND = "round"
    # The rendezvous, for good.
    JOB = "job"


def takes_close_scope(close: Callable[P, bool]) -> Callable[P, bool]:
    """Make `NodeClient.close` also accept the arguments of 0.1.0: `(scope, reason, timeout_s)`."""

    @functools.wraps(close)
    def adapted(node: Any, *args: Any, scope: Any = CloseScope.JOB, **kwargs: Any) -> bool:
        if args and isinstance(args[0], CloseScope):
            scope = args[0]
            args = args[1:]
        if scope is CloseScope.ROUND:
            return bool(node.leave_round(args[0] if args else kwargs.get("reason", "")))
        call: Callable[..., bool] = close
        return call(node, *args, **kwargs)

    return adapted  # type: ignore[return-value]


def round_store(address: str, round_name: str) -> "Store":
    """Support `NodeClient.store` of 0.1.0, by connecting to the store of a rendezvous round.

    Rank 0 has opened a TCPStore at `address`. The result prefixes all keys with the round's name.
    """
    from torch.distributed import PrefixStore, TCPStore  # type: ignore[attr-defined]

    host, port = host_and_port(address)
    store = TCPStore(host, port, timeout=ROUND_STORE_TIMEOUT, wait_for_workers=False)
    return PrefixStore(f"everstep/round/{round_name}", store)


# ---- agents of release 0.2.0


def exit_code_in_reason(reason: str) -> int | None:
    """Return the exit code with which an agent of 0.2.0 has closed a rendezvous, or None.

    Such an agent sends no `exit_code`. It begins its reason with the code, as in
    "exit code 93: local rank 0: ...".
    """
    found = re.match(r"exit code (\d{1,3}): ", reason)
    return int(found[1]) if found is not None else None

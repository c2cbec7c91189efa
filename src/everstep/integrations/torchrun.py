"""The rendezvous backend `everstep` for torchrun and torch's own elastic agent.

    torchrun --rdzv-backend=everstep --rdzv-endpoint=HOST:PORT --rdzv-id=JOB --nnodes=1:4 script.py

HOST:PORT is the lighthouse. torch finds this module through the entry-point group
`torchrun.handlers`. docs/migrate/from-ft-launcher.md says how the backend behaves, and how it
differs from torch's c10d backend.

In this file, a round is a rendezvous round, and an *agent* is torchrun's process on a node.
"""

import dataclasses
import datetime
import itertools
import json
import logging
import os
import secrets
import socket
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import torch
from torch.distributed import DistError, DistStoreError, TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

from everstep.core.rendezvous.node_messages import RoundInfo
from everstep.core.types import host_and_port, joined
from everstep.errors import (
    ConfigError,
    EverstepError,
    LighthouseRefused,
    LighthouseUnreachable,
    RendezvousEnded,
    RendezvousTimedOut,
)
from everstep.link.discovery.local_lighthouses import token_for, wait_for_start
from everstep.link.node import NodeClient
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings import addresses, spelling
from everstep.settings.checks import check_job_id
from everstep.settings.config import job_token, path_of
from everstep.settings.hosts import is_loopback, lighthouse_url
from everstep.settings.rendezvous_conf import rendezvous_conf, scheduled
from everstep.settings.torch_version import check_torch
from everstep.settings.worker_environment import copy_of_environment

check_torch(torch)

# torch's agents assign their workers' ranks through store keys with these prefixes.
ROLE_INFO = "torchelastic/role_info/"
ASSIGNED_RANKS = "torchelastic/assigned_ranks/"

# How long a newly connected handler waits for a possible message that the rendezvous is closed.
CLOSED_NOTICE_TIMEOUT_S = 0.2
# After the round's store has failed, how long a node waits for a message that the round is over.
ROUND_OVER_NOTICE_TIMEOUT_S = 1.0
# How long it may take to connect to the round's store.
STORE_CONNECT_TIMEOUT = datetime.timedelta(seconds=10)
# How long an operation of that store may take. This is torch's default.
STORE_TIMEOUT = datetime.timedelta(seconds=300)
# The interval at which a node polls for the keys that it waits for.
KEY_POLL_S = 0.01

log = logging.getLogger("everstep.torchrun")
_handler_numbers = itertools.count()


def get_handler() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """Return the function that makes handlers. The entry point names this, and torch calls it."""
    return create_handler


def create_handler(params: RendezvousParameters) -> EverstepRendezvousHandler:
    """Return a handler that has not connected yet.

    Raises ConfigError if the endpoint or `--rdzv-conf` is wrong.
    """
    return EverstepRendezvousHandler(params, copy_of_environment())


class EverstepRendezvousHandler(RendezvousHandler):
    """Takes one of torch's agents through the rendezvous rounds at the lighthouse.

    It connects at the first call that needs the lighthouse. It raises torch's exceptions where
    torch's own handlers do.
    """

    def __init__(self, params: RendezvousParameters, environ: Mapping[str, str]) -> None:
        check_job_id("--rdzv-id", params.run_id)
        self.conf = rendezvous_conf(params.config)
        tls_ca = self.conf.tls_ca or spelling.variable(environ, "EVERSTEP_TLS_CA")
        token = job_token(None, self.conf.token_file or None, environ)
        self.target = LinkTarget(
            url=lighthouse_url(params.endpoint, "--rdzv-endpoint"),
            credentials=Credentials(job_id=params.run_id, role="node", token=token),
            connect_timeout_s=self.conf.connect_timeout,
            tls_ca=path_of(tls_ca) if tls_ca else None,
            named_by="--rdzv-endpoint",
        )
        host = params.local_addr or socket.gethostname()
        self.spec = self.conf.spec(
            node_id=f"{host}_{os.getpid()}_{next(_handler_numbers)}",
            nonce=secrets.token_hex(8),
            nodes=(params.min_nodes, params.max_nodes),
            placement=scheduled(environ),
        )
        # The workers use the agents' store too, unless torch's own variable switches that off.
        self._shares_store = environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0") != "1"
        # Parse `--local-addr` as a host, if it is given.
        self._local_addr = params.local_addr and addresses.HOST.parse(
            params.local_addr, "--local-addr"
        )
        self._client = NodeClient(self.target, self.conf.group, self.spec)
        self._is_started = False
        # A lighthouse on this machine has not started in time, so there is no rendezvous to close.
        self._has_waited_in_vain = False
        # What `shutdown` has returned, or None before its first call.
        self._shutdown_result: bool | None = None
        # Whether the job ended while this node was still waiting as a spare.
        self._was_spare = False
        # The server of the round's store, if this agent hosts it. Even the hosting agent reads and
        # writes the store through an AgentStore.
        self._server: TCPStore | None = None

    def get_backend(self) -> str:
        return "everstep"

    def get_run_id(self) -> str:
        return self.target.credentials.job_id

    @property
    def use_agent_store(self) -> bool:
        return self._shares_store

    def next_rendezvous(self) -> RendezvousInfo:
        """Leave the round this node is in, if any, and wait for the next. Blocks."""
        if not self._is_started and self.target.credentials.token is None:
            self._wait_for_local_lighthouse()
        self._start()
        # Drop the store of the previous round. Its workers have been stopped.
        self._server = None
        try:
            info = self._client.next_round(self._open_store)
        except EverstepError as error:
            self._was_spare = isinstance(error, RendezvousEnded) and error.was_spare
            raise _as_torch_error(error) from error
        try:
            store = AgentStore(self._client, info)
        except DistError:
            is_round_over = self._client.wait_changed(
                lambda client: not client.is_in(info), ROUND_OVER_NOTICE_TIMEOUT_S
            )
            if is_round_over:
                # The store's host has died since the round began, so wait for the next round.
                return self.next_rendezvous()
            raise
        log.info(
            "round %s: node %s is %d of %d", info.round, self.spec.node_id, info.rank, info.size
        )
        host, port = host_and_port(info.store)
        if self._shares_store:
            workers_store = RendezvousStoreInfo(host, port)
        else:
            # Rank 0 picks a free port for a separate store, and tells the others through `store`.
            workers_store = RendezvousStoreInfo.build(info.rank, store, host)
        return RendezvousInfo(store, info.rank, info.size, workers_store)

    def is_closed(self) -> bool:
        self._connect()
        return self._client.closed is not None

    def set_closed(self) -> None:
        """Close the rendezvous for all nodes.

        Raises RendezvousConnectionError unless the lighthouse confirms it within `close_timeout`.
        """
        is_reachable = self._connect()
        if not is_reachable or not self._client.close("set_closed", self.conf.close_timeout):
            raise RendezvousConnectionError(
                f"the lighthouse at {self.target.url} cannot be reached"
            )

    def num_nodes_waiting(self) -> int:
        """Return the number of waiting nodes that the job has room for.

        torch's agent joins a new round whenever the result is above 0. So this returns at least 1
        if this node's round is over. It returns 0 while the lighthouse cannot be reached, since
        training needs the lighthouse only when the nodes change.
        """
        self._connect()
        try:
            if not self._client.is_open:
                return 0
            return max(self._client.waiting, int(self._client.needs_new_round))
        except EverstepError as error:
            raise _as_torch_error(error) from error

    def shutdown(self) -> bool:
        """Close the rendezvous for all and leave it. Return whether the others could be told."""
        were_others_told = self._shut_down_once()
        if self._was_spare and isinstance(sys.exc_info()[1], AttributeError):
            # torch's agent treats RendezvousGracefulExitError as success, and returns None. Its
            # launcher then calls `is_failed()` on that None, which raises AttributeError (torch
            # 2.13, launcher/api.py). The launcher calls us from its `finally`, where we can still
            # replace that error by an exit with 0.
            log.info("this node was a spare, and the job is over")
            raise SystemExit(0)
        return were_others_told

    def _shut_down_once(self) -> bool:
        if self._shutdown_result is not None:
            return self._shutdown_result
        if self._has_waited_in_vain and not self._is_started:
            return False
        try:
            self.set_closed()
            self._shutdown_result = True
        except RendezvousError as error:
            log.warning("rendezvous not closed reason=%s", error)
            self._shutdown_result = False
        finally:
            self._client.shutdown("shut down")
            self._server = None
        return self._shutdown_result

    def _connect(self) -> bool:
        """Return whether the lighthouse can be reached.

        A handler that has not connected yet does so now, and waits up to `close_timeout` for it.
        """
        if not self._is_started:
            self._start()
            self._client.wait_changed(lambda client: client.is_open, self.conf.close_timeout)
            # If the rendezvous is closed, the lighthouse says so right after it accepts this node.
            self._client.wait_changed(
                lambda client: client.closed is not None, CLOSED_NOTICE_TIMEOUT_S
            )
        return self._client.is_open

    def _wait_for_local_lighthouse(self) -> None:
        """Only once a lighthouse on this machine runs is it known whether it is this user's own."""
        try:
            wait_for_start(self.target.url, self.conf.connect_timeout, self.target.named_by)
        except LighthouseUnreachable as error:
            self._has_waited_in_vain = True
            raise _as_torch_error(error) from error

    def _use_users_token(self) -> None:
        """Take the default token, if this user runs the lighthouse on this machine without another."""
        token = token_for(self.target.url)
        credentials = msgspec.structs.replace(self.target.credentials, token=token)
        self.target = dataclasses.replace(self.target, credentials=credentials)
        self._client = NodeClient(self.target, self.conf.group, self.spec)

    def _start(self) -> None:
        if not self._is_started:
            if self.target.credentials.token is None:
                self._use_users_token()
            self._client.start()
            # A handler that is dropped without `shutdown` leaves the rendezvous all the same.
            finalizer = weakref.finalize(self, self._client.shutdown, "its handler is gone")
            # The finalizer need not run at exit, since the connection closes with the process.
            finalizer.atexit = False
            self._is_started = True

    def _open_store(self) -> str:
        """Host the round's store, and return its address. The agent with rank 0 does this."""
        host = self._local_addr or self._client.link_address
        if not self._local_addr and (not host or is_loopback(host)):
            # The lighthouse is on this host or behind a tunnel, so the local address of the
            # connection to it is of no use to other nodes.
            host = socket.getfqdn()
        self._server = TCPStore(host, 0, is_master=True, wait_for_workers=False, multi_tenant=True)
        return joined((host, self._server.port))


def _as_torch_error(error: EverstepError) -> Exception:
    """Return the exception that torch's agent expects in place of this one of Everstep's."""
    match error:
        case RendezvousEnded(was_spare=True):
            return RendezvousGracefulExitError(
                f"this node was a spare, and the job is over: {error}"
            )
        case RendezvousEnded():
            again = "its --rdzv-id can be reused a minute after the last node has left"
            return RendezvousClosedError(f"the rendezvous is closed ({error}); {again}")
        case RendezvousTimedOut():
            return RendezvousTimeoutError(str(error))
        case LighthouseUnreachable() | LighthouseRefused():
            return RendezvousConnectionError(str(error))
        case _:
            return error


class AgentStore(TCPStore):
    """A connection of torch's agent to the round's store, which the workers may use as well.

    The agent with rank 0 hosts the store. Right after a round has begun, the agents assign their
    workers' ranks through it. Suppose that a node dies just then. The others' operations on the
    store would time out or fail, and torch's agent exits on such an error.

    So if the round ends during the assignment, this class returns made-up answers instead of
    raising. The agent then starts its workers with wrong ranks. But its next call of
    `num_nodes_waiting` makes it stop them, and start them again in the next round.
    """

    def __init__(self, client: NodeClient, info: RoundInfo) -> None:
        host, port = host_and_port(info.store)
        super().__init__(
            host, port, is_master=False, wait_for_workers=False, timeout=STORE_CONNECT_TIMEOUT
        )
        self.set_timeout(STORE_TIMEOUT)
        self._client = client
        self._info = info

    def set(self, key: str, value: str | bytes) -> None:
        self._run(super().set, key, value, key_names=(key,))

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        multi_set = super().multi_set  # type: ignore[misc]  # torch's stubs lack it
        self._run(multi_set, keys, values, key_names=keys)

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        # In a round that is over, pretend that every node has one worker.
        placeholders = [
            json.dumps({"role": "", "rank": rank, "local_world_size": 1}).encode()
            for rank, _ in enumerate(keys)
        ]
        found: list[bytes] = self._run(
            super().multi_get, keys, key_names=keys, wait_for_keys=True, fallback=placeholders
        )
        return found

    def get(self, key: str) -> bytes:
        # torch expects four numbers: the rank of this node's first worker and the world size, and
        # then the same two within the workers' role. In a round that is over, say 0 of 1 for both.
        found: bytes = self._run(
            super().get, key, key_names=(key,), wait_for_keys=True, fallback=b"[0, 1, 0, 1]"
        )
        return found

    def _run(
        self,
        operation: Any,
        *arguments: Any,
        key_names: Sequence[str],
        wait_for_keys: bool = False,
        fallback: Any = None,
    ) -> Any:
        """Run an operation of the store that concerns `key_names`.

        Return `fallback` if the round ends while the agents assign the workers' ranks. Any ranks
        will do then, since these workers are stopped at once.
        """
        try:
            if wait_for_keys:
                self._wait_for(key_names)
            return operation(*arguments)
        except DistError:
            # Answers are made up only for the keys through which the ranks are assigned.
            is_rank_assignment = all(
                key.startswith((ROLE_INFO, ASSIGNED_RANKS)) for key in key_names
            )
            if not is_rank_assignment:
                raise
            # The store may fail before the lighthouse says that the round is over, so wait briefly
            # for that message. If none comes, the error has another cause.
            if not self._wait_for_round_end(timeout_s=ROUND_OVER_NOTICE_TIMEOUT_S):
                raise
            log.info(
                "round %s ended while its workers were being assigned ranks; they will restart",
                self._info.round,
            )
            return fallback

    def _wait_for(self, keys: Sequence[str]) -> None:
        """Wait until the keys are set. Unlike torch's own wait, this raises if the round ends."""
        deadline = time.monotonic() + self.timeout.total_seconds()  # type: ignore[attr-defined]
        while not self._wait_for_round_end(timeout_s=0.0):
            if self.check(list(keys)):
                return
            if time.monotonic() >= deadline:
                raise DistStoreError(f"timeout: no node has set {', '.join(keys[:4])}")
            self._wait_for_round_end(timeout_s=KEY_POLL_S)
        raise DistStoreError("the round is over")

    def _wait_for_round_end(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for the round to end, and return whether it has ended."""
        return self._client.wait_changed(self._is_round_over, timeout_s)

    def _is_round_over(self, client: NodeClient) -> bool:
        try:
            return not client.is_in(self._info)
        except EverstepError:
            return True


__all__ = [
    "AgentStore",
    "ConfigError",
    "EverstepRendezvousHandler",
    "create_handler",
    "get_handler",
]

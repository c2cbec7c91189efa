"""The rendezvous backend `everstep` for torchrun and torch's own elastic agent.

    torchrun --rdzv-backend=everstep --rdzv-endpoint=HOST:PORT --rdzv-id=JOB --nnodes=1:4 script.py

HOST:PORT is the lighthouse. torch finds this through the entry-point group `torchrun.handlers`. What it means, and how
it differs from torch's c10d backend, is in docs/from-torchrun-and-nvidia.md.
"""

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
from everstep.link.auth import Credentials
from everstep.link.dial import LinkTarget
from everstep.link.node import NodeClient
from everstep.settings import addresses, spelling
from everstep.settings.config import check_job_id, is_loopback, job_token, lighthouse_url, path_of
from everstep.settings.rendezvous_conf import rendezvous_conf, scheduled
from everstep.settings.torch_version import check_torch
from everstep.settings.worker_environment import copy_of_environment

check_torch(torch)

ROLE_INFO = "torchelastic/role_info/"
ASSIGNED_RANKS = "torchelastic/assigned_ranks/"
TOLD_S = 0.2
CONNECT = datetime.timedelta(seconds=10)  # to the round's store
STORE_TIMEOUT = datetime.timedelta(seconds=300)  # of its operations, as torch's default
LOOK_S = 0.01
OVER_S = 1.0  # for the news that a round is over, once its store has failed

log = logging.getLogger("everstep.torchrun")
_handlers = itertools.count()


def get_handler() -> Callable[[RendezvousParameters], RendezvousHandler]:
    """What the entry point names; torch calls it for the function that makes handlers."""
    return create_handler


def create_handler(params: RendezvousParameters) -> "EverstepRendezvousHandler":
    """Raises ConfigError for an endpoint or a `--rdzv-conf` that is wrong; connects to nothing yet."""
    return EverstepRendezvousHandler(params, copy_of_environment())


class EverstepRendezvousHandler(RendezvousHandler):
    """One agent's. Connects at the first call that needs it; raises torch's exceptions where torch's handlers do."""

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
        self.spec = self.conf.spec(
            node_id=f"{params.local_addr or socket.gethostname()}_{os.getpid()}_{next(_handlers)}",
            nonce=secrets.token_hex(8),
            nodes=(params.min_nodes, params.max_nodes),
            number=scheduled(environ),
        )
        # torch's own switch
        self._shares_store = environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0") != "1"
        self._local_addr = params.local_addr and addresses.HOST.of(
            params.local_addr, "--local-addr"
        )
        self._client = NodeClient(self.target, self.conf.group, self.spec)
        self._is_started = False
        self._closed: bool | None = None  # what `shutdown` has returned
        self._was_spare = False  # until the job was over
        self._server: TCPStore | None = None  # that this agent hosts for the workers of its round

    def get_backend(self) -> str:
        return "everstep"

    def get_run_id(self) -> str:
        return self.target.credentials.job_id

    @property
    def use_agent_store(self) -> bool:
        return self._shares_store

    def next_rendezvous(self) -> RendezvousInfo:
        """Leave the round this node is in, if any, and wait for the next. Blocks."""
        self._start()
        self._server = None  # of the round before: its workers have been stopped
        try:
            info = self._client.next_round(self._open_store)
            store = AgentStore(self._client, info)
        except EverstepError as error:
            self._was_spare = isinstance(error, RendezvousEnded) and error.was_spare
            raise _as_torch(error) from error
        except DistError:
            if self._client.wait_changed(lambda client: not client.is_in(info), OVER_S):
                return self.next_rendezvous()  # its host has died since
            raise
        log.info(
            "round %s: node %s is %d of %d", info.round, self.spec.node_id, info.rank, info.size
        )
        host, port = host_and_port(info.store)
        if self._shares_store:
            workers = RendezvousStoreInfo(host, port)
        else:
            workers = RendezvousStoreInfo.build(info.rank, store, host)
        return RendezvousInfo(store, info.rank, info.size, workers)

    def is_closed(self) -> bool:
        self._connect()
        return self._client.closed is not None

    def set_closed(self) -> None:
        """Raises RendezvousConnectionError when the lighthouse does not confirm it within `close_timeout`."""
        is_there = self._connect()
        if not is_there or not self._client.close("set_closed", self.conf.close_timeout):
            raise RendezvousConnectionError(
                f"the lighthouse at {self.target.url} cannot be reached"
            )

    def num_nodes_waiting(self) -> int:
        """Nodes for which there is room; at least 1 when the round is over and this node has to come to the next.

        0 without the lighthouse: training needs it for changes only.
        """
        self._connect()
        try:
            if not self._client.is_open:
                return 0
            return max(self._client.waiting, int(self._client.needs_new_round))
        except EverstepError as error:
            raise _as_torch(error) from error

    def shutdown(self) -> bool:
        """Close the rendezvous for all and leave it; whether the others could be told."""
        closed = self._shut_down()
        if self._was_spare and isinstance(sys.exc_info()[1], AttributeError):
            # torch's agent takes RendezvousGracefulExitError for a good end, and its launcher then asks the result
            # that there is none of whether it has failed (torch 2.13, launcher/api.py). This is its `finally`.
            log.info("this node was a spare, and the job is over")
            raise SystemExit(0)
        return closed

    def _shut_down(self) -> bool:
        if self._closed is not None:
            return self._closed
        try:
            self.set_closed()
            self._closed = True
        except RendezvousError as error:
            log.warning("rendezvous not closed reason=%s", error)
            self._closed = False
        finally:
            self._client.shutdown("shut down")
            self._server = None
        return self._closed

    def _connect(self) -> bool:
        """For a handler that has not joined: whether the lighthouse can be reached, after a while if it must be."""
        if not self._is_started:
            self._start()
            self._client.wait_changed(lambda client: client.is_open, self.conf.close_timeout)
            # it says so after its welcome
            self._client.wait_changed(lambda client: client.closed is not None, TOLD_S)
        return self._client.is_open

    def _start(self) -> None:
        if not self._is_started:
            self._client.start()
            # Who drops it without `shutdown` leaves the rendezvous all the same. Not at exit: its link closes then.
            weakref.finalize(self, self._client.shutdown, "its handler is gone").atexit = False
            self._is_started = True

    def _open_store(self) -> str:
        """This agent is rank 0: it hosts the round's store."""
        host = self._local_addr or self._client.link_address
        if not self._local_addr and (not host or is_loopback(host)):
            host = socket.getfqdn()  # the lighthouse is on this very host, or behind a tunnel
        self._server = TCPStore(host, 0, is_master=True, wait_for_workers=False, multi_tenant=True)
        return joined((host, self._server.port))


def _as_torch(error: EverstepError) -> Exception:
    match error:
        case RendezvousEnded(was_spare=True):
            return RendezvousGracefulExitError(
                f"this node was a spare, and the job is over: {error}"
            )
        case RendezvousEnded():
            again = "its --rdzv-id can be used again a minute after the last node has gone"
            return RendezvousClosedError(f"the rendezvous is closed ({error}); {again}")
        case RendezvousTimedOut():
            return RendezvousTimeoutError(str(error))
        case LighthouseUnreachable() | LighthouseRefused():
            return RendezvousConnectionError(str(error))
        case _:
            return error


class AgentStore(TCPStore):
    """A round's store, for torch's agents: rank 0's hosts it, and the workers may use it as well.

    The agent distributes the workers' ranks through it, and ends with whatever an operation raises there. A round that
    is dissolved in that instant is answered for from what this node knows: the workers are started, and the agent's
    next look at `num_nodes_waiting` takes them to the next round.
    """

    def __init__(self, client: NodeClient, info: RoundInfo) -> None:
        host, port = host_and_port(info.store)
        super().__init__(host, port, is_master=False, wait_for_workers=False, timeout=CONNECT)
        self.set_timeout(STORE_TIMEOUT)
        self._client = client
        self._info = info

    def set(self, key: str, value: str | bytes) -> None:
        self._do(super().set, key, value, about=(key,))

    def multi_set(self, keys: Sequence[str], values: Sequence[str | bytes]) -> None:
        self._do(super().multi_set, keys, values, about=keys)  # type: ignore[misc]  # torch's stubs lack it

    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        alike = [
            json.dumps({"role": "", "rank": rank, "local_world_size": 1}).encode()
            for rank, _ in enumerate(keys)
        ]
        found: list[bytes] = self._do(
            super().multi_get, keys, about=keys, waits=True, instead=alike
        )
        return found

    def get(self, key: str) -> bytes:
        found: bytes = self._do(super().get, key, about=(key,), waits=True, instead=b"[0, 1, 0, 1]")
        return found

    def _do(
        self,
        operation: Any,
        *arguments: Any,
        about: Sequence[str],
        waits: bool = False,
        instead: Any = None,
    ) -> Any:
        """`instead`: what the agent is told of a round that is over. Any numbers will do: its workers end at once."""
        try:
            if waits:
                self._wait_for(about)
            return operation(*arguments)
        except DistError:
            is_numbering = all(key.startswith((ROLE_INFO, ASSIGNED_RANKS)) for key in about)
            if not is_numbering or not self._client.wait_changed(self._is_over, OVER_S):
                raise
            log.info(
                "round %s ended while its workers were numbered; they will start again",
                self._info.round,
            )
            return instead

    def _wait_for(self, keys: Sequence[str]) -> None:
        """torch's own wait does not end with the round."""
        deadline = time.monotonic() + self.timeout.total_seconds()  # type: ignore[attr-defined]
        while not self._client.wait_changed(self._is_over, 0.0):
            if self.check(list(keys)):
                return
            if time.monotonic() >= deadline:
                raise DistStoreError(f"timeout: nobody has set {', '.join(keys[:4])}")
            self._client.wait_changed(self._is_over, LOOK_S)
        raise DistStoreError("the round is over")

    def _is_over(self, client: NodeClient) -> bool:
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

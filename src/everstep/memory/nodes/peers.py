"""Connects the ranks for in-memory checkpoints: for small reductions, and to copy files (parts).

The script's process group is not used, since a background thread would disturb the order of its
collectives. A second Gloo group would connect every pair of ranks, and authenticates nobody. So the
ranks form a tree, in which each has a few connections however large the job is.
"""

import collections
import contextlib
import functools
import queue
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]

from everstep.core.memory.messages import NodeInfo
from everstep.core.memory.parts import PartId, replicated_node
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer
from everstep.memory.nodes.mapped_parts import MappedParts
from everstep.memory.nodes.threads import start_thread
from everstep.memory.nodes.transfer import RemotePart, receive_part, send_part, send_ranges
from everstep.net.call import Call, complete, wait_for
from everstep.net.fork_guard import guard
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials, seal, unseal
from everstep.net.sockets import hang_up
from everstep.settings.hosts import is_ipv6, is_loopback

CHILDREN_MAX = 4
# A connection fails if it is not made within this time.
TIMEOUT_S = 60
# The largest message lists the parts of all nodes after a restart, with about 2 kB for each node.
MESSAGE_BYTES_MAX = 256 << 20
# The listener's thread waits for at most this long at a time.
POLL_S = 1.0
_CHILD = b"child"
_FETCH = b"fetch"
_READ = b"read"
_THREAD = "everstep-memory-peers"


class Unreachable(Exception):
    """Some ranks cannot connect to each other. All ranks raise this together."""


class _Peer(msgspec.Struct, frozen=True, order=True, array_like=True):
    rank: int
    node_id: str
    address: tuple[str, int]


class Peers:
    """One rank's connections to the other ranks. Methods raise OSError.

    Only one thread at a time may run `all_reduce`, `barrier` or `broadcast`, which have no timeout.
    Other threads may call `fetch` and `close` meanwhile.
    """

    def __init__(self, agent: AgentClient, node: NodeInfo, rank: int, world_size: int) -> None:
        self._agent = agent
        self._node = node
        self.rank = rank
        self.world_size = world_size
        self.mapped_parts = MappedParts(agent)
        # `connect` sets these. The nodes are numbered in the order of their ranks.
        self.ranks_by_node = [[rank]]
        self.node = 0
        # A random id that all ranks share after `connect`. It is part of their checkpoints' ids.
        self.nonce = secrets.token_hex(4)
        self._peers: list[_Peer] = []
        self._listener: socket.socket | None = None
        self._parent: socket.socket | None = None
        self._children: list[socket.socket] = []
        # The connections of this rank's children in the tree, from the listener's thread.
        self._arrivals: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
        self._is_closed = False

    @property
    def local_ranks(self) -> list[int]:
        return self.ranks_by_node[self.node]

    @property
    def local_rank(self) -> int:
        return self.local_ranks.index(self.rank)

    @property
    def local_size(self) -> int:
        return len(self.local_ranks)

    @property
    def node_ids(self) -> frozenset[str]:
        return frozenset(peer.node_id for peer in self._peers)

    @property
    def partner_ranks(self) -> list[int]:
        """The ranks whose replicas this node holds."""
        partner = replicated_node(self.node, len(self.ranks_by_node))
        return [] if partner is None else self.ranks_by_node[partner]

    def connect(self, store: Store) -> None:
        """Meet the other ranks through a store, or raise Unreachable."""
        # An earlier training may have met through the same store.
        store = PrefixStore(str((store.add("calls", 1) - 1) // self.world_size), store)
        token = self._node.token
        address = ("", 0)
        try:
            try:
                address = self._listen()
            finally:
                key = str(self.rank)
                store.set(key, seal(token, key, msgspec.msgpack.encode(address)).hex())
            if self.rank:
                key = str((self.rank - 1) // CHILDREN_MAX)
                sealed = bytes.fromhex(store.get(key).decode())
                host, port = msgspec.msgpack.decode(unseal(token, key, sealed))
                self._parent = self._call((host, port), _CHILD)
        except OSError as error:
            store.set("problem", f"rank {self.rank} cannot connect to the others ({error})")
        if store.add("arrived", 1) == self.world_size:
            store.set("nonce", self.nonce)
        self.nonce = store.get("nonce").decode()
        if store.check(["problem"]):
            # A connection also fails if its peer has died, which must not turn the checkpoints off.
            # So raise Unreachable only once all ranks have shown that they are alive.
            if store.add("alive", 1) == self.world_size:
                store.set("all alive", "")
            store.get("all alive")
            raise Unreachable(store.get("problem").decode())

        first_child = self.rank * CHILDREN_MAX + 1
        children = range(self.world_size)[first_child : first_child + CHILDREN_MAX]
        self._children = [self._arrivals.get() for _ in children]
        own = [_Peer(self.rank, self._node.id, address)]
        self._peers = self.all_reduce(own, lambda one, other: one + other, list[_Peer])
        self._peers.sort()
        by_node = collections.defaultdict(list)
        for peer in self._peers:
            by_node[peer.node_id].append(peer.rank)
        self.ranks_by_node = list(by_node.values())
        self.node = list(by_node).index(self._node.id)

    def all_reduce[T](self, value: T, combine: Callable[[T, T], T], value_type: Any = None) -> T:
        """Combine the values of all ranks, in any order, and return the result on each."""
        decoder = msgspec.msgpack.Decoder(value_type or type(value))
        for child in self._children:
            value = combine(value, _read(child, decoder))
        if self._parent is not None:
            self._parent.sendall(frame(value))
            value = _read(self._parent, decoder)
        for child in self._children:
            child.sendall(frame(value))
        return value

    def barrier(self) -> None:
        self.all_reduce(0, max)

    def broadcast[T](self, value: T, value_type: Any = None) -> T:
        """Return the value of rank 0 on each rank."""
        if self._parent is not None:
            value = _read(self._parent, msgspec.msgpack.Decoder(value_type or type(value)))
        for child in self._children:
            child.sendall(frame(value))
        return value

    def new_buffer(self, *, is_for_saves: bool = False) -> Buffer:
        """Return a buffer that gets its file from this rank's agent."""
        get_file = self._agent.get_file
        return Buffer(functools.partial(get_file, self.local_rank, is_for_saves=is_for_saves))

    def fetch(
        self, part: PartId, rank: int, buffer: Buffer, similar: Iterable[PartId] = ()
    ) -> None:
        """Copy a part from the node of `rank` into `buffer`, and give it to this node's agent.

        Chunks that this node has in the `similar` parts are not sent. Any thread may call this.
        """
        connect = functools.partial(self._call, self._peers[rank].address, _FETCH)
        receive_part(connect, self._agent, part, buffer, similar, self.local_size)

    @contextlib.contextmanager
    def open(self, part: PartId, rank: int) -> Iterator[memoryview | RemotePart]:
        """Yield a part that the node of `rank` holds, without copying it."""
        if rank in self.local_ranks:
            yield self.mapped_parts.get(part)
        else:
            with self._call(self._peers[rank].address, _READ) as sock:
                yield RemotePart(sock, part)

    def close(self) -> None:
        """Disconnect. The next reduction then raises on the neighboring ranks."""
        self._is_closed = True
        self.mapped_parts.clear()
        # This wakes the listener's thread, which closes the socket.
        hang_up(self._listener)
        for sock in filter(None, (self._parent, *self._children)):
            # This ends the connection even if a forked child has inherited it.
            hang_up(sock)
            sock.close()

    def _credentials(self, about: bytes = b"") -> PeerCredentials:
        purpose = f"in-memory checkpoints {self._agent.name}"
        return PeerCredentials(secret=self._node.token, purpose=purpose, about=about)

    def _call(self, address: tuple[str, int], about: bytes) -> socket.socket:
        sock = complete(Call(address, self._credentials(about)), time.monotonic() + TIMEOUT_S)
        sock.setblocking(True)
        return sock

    # ---- the listener

    def _listen(self) -> tuple[str, int]:
        host = self._node.host
        if not self._node.token and not is_loopback(host):
            raise PermissionError("the job has no token")
        family = socket.AF_INET6 if is_ipv6(host) else socket.AF_INET
        # A machine may resolve its own name to loopback, so a name stands for all interfaces.
        is_address = is_ipv6(host) or host.replace(".", "").isdigit() or is_loopback(host)
        listener = socket.create_server((host if is_address else "", 0), family=family)
        gate = Gate(listener, self._credentials())
        self._listener = listener
        start_thread(_THREAD, functools.partial(self._accept, gate), interrupt=self.close)
        return host, listener.getsockname()[1]

    def _accept(self, gate: Gate) -> None:
        """Accept the connections of this rank's children, and of ranks that fetch a part.

        The gate admits only callers that know the job token, and `about` is each one's purpose.
        """
        # This makes a forked child, such as a DataLoader worker, release the gate's sockets.
        unguard = guard(gate.fds)
        while not self._is_closed:
            due_s = gate.next_s()
            wait_for([gate], POLL_S if due_s is None else min(due_s, POLL_S))
            for sock, about in gate.admit():
                sock.setblocking(True)
                if about == _CHILD:
                    self._arrivals.put(sock)
                else:
                    send = functools.partial(send_part, sock, self._agent)
                    if about == _READ:
                        send = functools.partial(send_ranges, sock, self.mapped_parts)
                    try:
                        start_thread(_THREAD, send)
                    except RuntimeError:
                        # The process has too many threads. Only this one fetch fails.
                        sock.close()
        unguard()
        gate.close()


def _read[T](sock: socket.socket, decoder: msgspec.msgpack.Decoder[T]) -> T:
    return read_message(functools.partial(read_exactly, sock), decoder, MESSAGE_BYTES_MAX)

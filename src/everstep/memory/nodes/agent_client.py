"""A worker's side of the connection to its agent (launcher/workers/memory_server.py).

The agent holds the files (parts) of in-memory checkpoints open, so that they outlive the worker.
Their descriptors are passed over a Unix socket. `name` is the MemoryCheckpointer's name.
"""

import socket
from typing import Any

import msgspec

from everstep.core.memory.messages import (
    CheckpointerRequest,
    GetFile,
    LogOnce,
    Open,
    Query,
    Update,
    clearing,
    opening,
)
from everstep.core.memory.parts import Contents, PartId
from everstep.core.status.conditions import ConditionKind
from everstep.memory.nodes.buffers import HeldFile
from everstep.net.local_messages import receive_with_file, send_with_file


class AgentClient:
    """Sends the requests of one checkpointer. Any thread may use it. Methods raise OSError."""

    def __init__(self, address: str, name: str) -> None:
        self._address = address
        self.name = name

    def ask[T](self, query: Query, answer_type: type[T]) -> T:
        answer: T = self._request(query, answer_type)[0]
        return answer

    def tell(self, update: Update, descriptor: int | None = None) -> None:
        """Return once the agent has applied the update."""
        self._request(update, None, descriptor)

    def warn(self, text: str) -> None:
        """Have the agent log this, since many scripts silence their own ranks' logging."""
        self.tell(LogOnce(text, is_warning=True))

    def open_condition(self, kind: ConditionKind, text: str) -> None:
        """Report a lasting problem. The job is degraded until the condition is cleared."""
        self.tell(opening(kind, text))

    def clear_condition(self, kind: ConditionKind) -> None:
        self.tell(clearing(kind))

    def open(self, part: PartId) -> HeldFile:
        contents, descriptor = self._request(Open(part), Contents | None)
        if descriptor is None:
            raise FileNotFoundError("the agent lacks a part of the checkpoint")
        return HeldFile(descriptor, contents)

    def get_file(self, local_rank: int, size: int, *, is_for_saves: bool) -> int:
        """Return the descriptor of a file for a Buffer, which an earlier worker may have used."""
        _, descriptor = self._request(GetFile(local_rank, size, is_for_saves), None)
        assert descriptor is not None
        return descriptor

    def _request(
        self, message: Query | Update, answer_type: Any, descriptor: int | None = None
    ) -> tuple[Any, int | None]:
        with socket.socket(socket.AF_UNIX) as sock:
            # The script may have set a default timeout.
            sock.settimeout(None)
            sock.connect(f"\0{self._address}")
            send_with_file(sock, CheckpointerRequest(self.name, message), descriptor)
            return receive_with_file(sock, msgspec.msgpack.Decoder(answer_type))

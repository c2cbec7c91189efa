"""The proof that every connection between members begins with: whom a gate lets in, and what the others cost."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from everstep.net.call import Call, complete, wait_for
from everstep.net.gate import PENDING_MAX, Gate
from everstep.net.peer_auth import NotProven, PeerCredentials, seal, unseal

SECRET = b"a token of this test"
DEADLINE_S = 10.0


class Guarded:
    """A gate served by a thread; `admitted` is what the connections that it let in are about."""

    def __init__(self, secret: bytes = SECRET, purpose: str = "tests") -> None:
        listener = socket.create_server(("127.0.0.1", 0), backlog=4096)
        self.address = listener.getsockname()
        self.admitted: list[bytes] = []
        self.gate = Gate(
            listener,
            PeerCredentials(secret=secret, purpose=purpose),
            lambda about: about != b"unwelcome",
        )
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="a gate under test")

    def __enter__(self) -> Guarded:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join(DEADLINE_S)
        self.gate.close()

    def _serve(self) -> None:
        while not self._is_over.is_set():
            next_s = self.gate.next_s()
            wait_for([self.gate], 0.05 if next_s is None else min(0.05, next_s))
            for sock, about in self.gate.admit():
                self.admitted.append(about)
                sock.close()


def call(
    address: tuple[str, int], secret: bytes = SECRET, purpose: str = "tests", about: bytes = b"me"
) -> None:
    credentials = PeerCredentials(secret=secret, purpose=purpose, about=about)
    complete(Call(address, credentials), time.monotonic() + DEADLINE_S).close()


def test_only_who_knows_the_token_and_means_the_same_is_let_in() -> None:
    with Guarded() as guarded:
        call(guarded.address)
        for wrong in (
            {"secret": b""},
            {"secret": b"another token"},
            {"purpose": "votes"},
            {"about": b"unwelcome"},
        ):
            with pytest.raises(NotProven):
                call(guarded.address, **wrong)
    assert guarded.admitted == [b"me"]


def test_a_caller_does_not_believe_a_listener_without_the_token() -> None:
    with Guarded(secret=b"") as guarded, pytest.raises(NotProven):
        call(guarded.address)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        caller = Call(listener.getsockname(), PeerCredentials(secret=SECRET, purpose="tests"))
        with contextlib.closing(caller), listener.accept()[0] as liar:
            liar.sendall(bytes(range(48)))
            with pytest.raises(NotProven, match="did not prove"):
                complete(caller, time.monotonic() + DEADLINE_S)


def test_what_was_overheard_opens_no_other_connection() -> None:
    with Guarded() as guarded:
        with overheard(guarded.address) as (address, said):
            call(address)
        with socket.create_connection(guarded.address, DEADLINE_S) as replay:
            replay.sendall(b"".join(said))
            assert everything(replay)[16:] == bytes(32)
    assert guarded.admitted == [b"me"]


@contextlib.contextmanager
def overheard(address: tuple[str, int]) -> Iterator[tuple[tuple[str, int], list[bytes]]]:
    """Passes one call on, and keeps what the caller says."""
    said: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def pass_on() -> None:
            with listener.accept()[0] as near, socket.create_connection(address, DEADLINE_S) as far:
                near.sendall(far.recv(16, socket.MSG_WAITALL))
                said.append(near.recv(4096))
                far.sendall(said[0])
                near.sendall(far.recv(32, socket.MSG_WAITALL))

        thread = threading.Thread(target=pass_on, name="an eavesdropper")
        thread.start()
        yield listener.getsockname(), said
        thread.join(DEADLINE_S)


def everything(sock: socket.socket) -> bytes:
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while more := sock.recv(4096):
            received += more
    return received


@pytest.mark.parametrize(
    "said", [b"\xff\xff" + bytes(5000), b"\0\1x", b"GET / HTTP/1.1\r\n\r\n", bytes(100)]
)
def test_who_speaks_otherwise_is_cut_at_once(said: bytes) -> None:
    with Guarded() as guarded, socket.create_connection(guarded.address, DEADLINE_S) as stranger:
        stranger.sendall(said)
        assert len(everything(stranger)) <= 48
        call(guarded.address)


@pytest.mark.timed
def test_a_crowd_of_silent_connections_costs_members_a_moment_and_the_process_64_descriptors() -> (
    None
):
    with Guarded() as guarded, contextlib.ExitStack() as stack:
        for _ in range(1000):
            stack.enter_context(socket.create_connection(guarded.address, DEADLINE_S))
        began_at = time.monotonic()
        call(guarded.address)
        assert time.monotonic() - began_at < 2.0
        assert len(guarded.gate.fds()) <= PENDING_MAX + 1


def test_a_crowd_of_members_is_let_in_to_the_last() -> None:
    with Guarded() as guarded:
        members = [threading.Thread(target=call, args=(guarded.address,)) for _ in range(200)]
        for member in members:
            member.start()
        for member in members:
            member.join(DEADLINE_S)
    assert len(guarded.admitted) == 200


def test_what_was_sealed_under_another_name_is_not_believed() -> None:
    sealed = seal(SECRET, "rank 1", b"value")
    assert unseal(SECRET, "rank 1", sealed) == b"value"
    for secret, name, text in (
        (SECRET, "rank 2", sealed),
        (b"", "rank 1", sealed),
        (SECRET, "rank 1", b"value"),
    ):
        with pytest.raises(NotProven):
            unseal(secret, name, text)

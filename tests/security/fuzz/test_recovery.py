"""Live state from a peer: the manifest, and both ends on real sockets."""

import contextlib
import socket

import pytest
import torch
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from everstep.errors import ConfigError, RecoveryFailed, RemoteProtocolError, StateMismatch
from everstep.recovery import Limits, Snapshot
from everstep.replica_groups.recovery.http_requests import ID_BYTES
from everstep.state.fit import check_fit
from everstep.state.manifest import VERSION, Manifest, build, decode, encode
from tests.replica_groups.recovery.manifests import build_whole
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import TOKEN, fetched, joining, saying, serving
from tests.security.fuzz.cases import Fuzz, cases
from tests.security.fuzz.damage import packed, spoiled

LIMITS = Limits(manifest_bytes=1 << 16, payload_bytes=1 << 16)
OWN = {
    "model": {"w": torch.ones(3, 2), "b": torch.ones(1)},
    "optimizer": [{"step": 1, "m": torch.ones(2)}],
    "lr": 0.5,
}
SNAPSHOT = Snapshot.lend(OWN, 1 << 10)
MANIFESTS = (
    SNAPSHOT.manifest_bytes,
    Snapshot.lend({"a": 1 << 90, "c": [(), {1: b"x"}]}).manifest_bytes,
)


@cases(200)
def test_a_damaged_manifest_is_a_state_that_can_be_built_or_a_remote_protocol_error(
    fuzz: Fuzz,
) -> None:
    @given(spoiled(st.sampled_from(MANIFESTS) | packed(st.from_type(Manifest)), MANIFESTS))
    def holds(data: bytes) -> None:
        try:
            manifest = decode(data, LIMITS)
        except RemoteProtocolError:
            return
        with contextlib.suppress(StateMismatch):
            check_fit(build(manifest), OWN, frozenset({"model"}))
        build_whole(manifest)

    fuzz(holds)


HEADS = (b"GET /manifest HTTP/1.1\r\nHost: a:1", b"GET /0123456789abcdef/chunks/0-17 HTTP/1.1")


def answer(body: bytes, length: int = -1) -> bytes:
    return (
        f"HTTP/1.1 200 OK\r\nContent-Length: {len(body) if length < 0 else length}\r\n\r\n".encode()
        + body
    )


def offered(manifest: bytes) -> bytes:
    body = bytes(ID_BYTES) + manifest
    return answer(xxhash.xxh3_64_digest(body) + body)


def chunks_of(snapshot: Snapshot) -> bytes:
    return b"".join(
        b"".join(snapshot.chunk(n)) + snapshot.digest(n) for n in range(snapshot.chunk_count)
    )


@cases(25)
def test_whatever_a_source_says_the_joiner_has_its_state_or_a_documented_error(fuzz: Fuzz) -> None:
    valid = (offered(SNAPSHOT.manifest_bytes), answer(chunks_of(SNAPSHOT)))
    bodies = spoiled(st.sampled_from(MANIFESTS), MANIFESTS).map(offered)
    lengths = st.sampled_from((1 << 40, 1 << 63, 10**17, 0)).map(
        lambda length: answer(b"x", length=length)
    )
    first = st.just(valid[0]) | spoiled(st.just(valid[0]), valid) | bodies | lengths
    second = spoiled(st.just(valid[1]), valid) | lengths

    @given(first, second)
    def holds(manifest: bytes, chunks: bytes) -> None:
        with saying(manifest, chunks) as url:
            with contextlib.suppress(
                RecoveryFailed, RemoteProtocolError, StateMismatch, ConfigError
            ):
                # This source answers one connection, so a second try can only stall.
                state = fetched(url, 0.2, expected=OWN, stall_s=0.3)
                if manifest == valid[0]:
                    assert_same(state, OWN)

    fuzz(holds)


@cases(60)
@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_whatever_a_joiner_says_the_others_get_the_state(fuzz: Fuzz, token: bytes) -> None:
    snapshot = Snapshot.lend(OWN, 1 << 10)
    asks = (HEADS[1].replace(b"0123456789abcdef", snapshot.id.encode()), *HEADS)

    with serving(snapshot, token) as (server, url):

        @given(
            st.lists(spoiled(st.sampled_from(asks), (*asks, b"\r\n\r\n")), min_size=1, max_size=4)
        )
        def holds(heads: list[bytes]) -> None:
            with joining(url, token) as hostile:
                with contextlib.suppress(OSError):
                    hostile.sendall(b"".join(head + b"\r\n\r\n" for head in heads))
                    hostile.shutdown(socket.SHUT_WR)
                assert_same(fetched(url, token=token, expected=OWN), OWN)
                with contextlib.suppress(OSError):
                    while hostile.recv(1 << 16):
                        pass

        fuzz(holds)
        assert len(server.list_fds()) < 8


def test_a_body_of_2_to_the_40_bytes_is_refused_before_memory_is_taken() -> None:
    with (
        saying(answer(b"x", length=1 << 40)) as url,
        pytest.raises(RemoteProtocolError, match="at most"),
    ):
        fetched(url)
    huge = Manifest("everstep-state", VERSION, 1 << 20, (1 << 43,), (), b"\x80")
    with pytest.raises(RemoteProtocolError, match="at most"):
        decode(encode(huge), Limits())

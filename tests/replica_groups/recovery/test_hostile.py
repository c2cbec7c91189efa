"""Damage on the way, liars and strangers: only documented errors, and never a state that is not the source's."""

import socket
import time

import msgspec
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from everstep.errors import ConfigError, RecoveryFailed, RemoteProtocolError
from everstep.recovery import Snapshot
from everstep.replica_groups.recovery.donor_pool import POLL_S
from everstep.state.manifest import encode
from tests.replica_groups.recovery.manifests import answer, manifest
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    KEY,
    TOKEN,
    Proxy,
    Tamper,
    fetched,
    fetching,
    flipping,
    joining,
    saying,
    serving,
    state_of,
)

FAILURES = (RecoveryFailed, RemoteProtocolError)
OTHER = b"the token of another job"
CHUNK_BYTES = 1 << 12


# ---- damage


@pytest.mark.soak
@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_no_flipped_bit_gets_through(token: bytes) -> None:
    """Bytes of heads, manifest, chunks and digests; where the damage changes nothing, the state is equal."""
    state = {"model": {"w": torch.arange(1500.0)}, "lr": 0.1, "big": 1 << 70}
    snapshot = Snapshot.lend(state, CHUNK_BYTES)
    outcome: dict[str, int] = {}
    with serving(snapshot, token) as (_, url):
        flips: list[Tamper] = []
        with Proxy(url, lambda offset, data: flips[-1](offset, data)) as proxy:
            flips.append(lambda _, data: data)
            fetched(proxy.url, token=token)
            ends = proxy.passed
            dense, sparse = ends - snapshot.total_bytes, 97
            for position in [*range(0, dense, 4), *range(dense, ends, sparse)]:
                flips.append(flipping(position, position % 8))
                try:
                    assert_same(
                        fetched(proxy.url, 2.0, token=token, stall_s=0.05, retries=1), state
                    )
                    result = "harmless"
                except (*FAILURES, ConfigError) as error:
                    result = type(error).__name__
                outcome[result] = outcome.get(result, 0) + 1
    print(outcome, ends)
    assert outcome["harmless"] > ends / sparse / 2  # fetched again
    assert outcome["RecoveryFailed"] >= len(snapshot.manifest_bytes) / 4
    assert outcome.get("ConfigError", 0) < 80  # a damaged challenge looks like another token


def test_damage_in_chunk_and_digest_is_fetched_again_and_counted() -> None:
    state = state_of()
    snapshot = Snapshot.lend(state, CHUNK_BYTES)
    with serving(snapshot) as (_, url):
        with Proxy(url, lambda _, data: data) as proxy:
            fetched(proxy.url)
            end = proxy.passed
        # of the last chunk, and of its digest
        for position in (end - CHUNK_BYTES, end - 9, end - 1):
            with Proxy(url, flipping(position)) as proxy:
                fetch = fetching(proxy.url)
                assert_same(fetch.run(), state)
            assert fetch.report.digest_errors == 1


def test_a_source_whose_every_chunk_is_damaged_is_abandoned() -> None:
    snapshot = Snapshot.lend({"model": {"w": torch.zeros(1 << 16)}}, CHUNK_BYTES)
    with serving(snapshot) as (_, url):
        with Proxy(url, lambda _, data: data.replace(b"\0" * 512, b"\0" * 511 + b"\1")) as proxy:
            with pytest.raises(RecoveryFailed, match=r"chunk \d+ from .* corrupted, and so did"):
                fetched(proxy.url)


def test_a_manifest_that_arrives_damaged_again_and_again_is_called_so() -> None:
    snapshot = Snapshot.lend(state_of(), CHUNK_BYTES)
    for token in (b"", TOKEN):
        with serving(snapshot, token) as (_, url):
            with Proxy(url, _flip_in(snapshot.manifest_bytes[20:40])) as proxy:
                with pytest.raises(RecoveryFailed, match="corrupted"):
                    fetched(proxy.url, token=token)


def _flip_in(needle: bytes) -> Tamper:
    return lambda _, data: data.replace(needle, bytes([needle[0] ^ 1]) + needle[1:])


# ---- liars


LIES = {
    "pickle": [manifest(b"\x80\x04K\x01.")],
    "another HTTP server": [b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\nhello"],
    "no HTTP": [b"SSH-2.0-OpenSSH_9.6\r\n\r\n"],
    "a head without end": [b"HTTP/1.1 200 OK\r\n" + b"a" * 80_000],
    "chunked": [b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"],
    "no length": [b"HTTP/1.1 200 OK\r\n\r\n"],
    "a negative length": [b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n"],
    "a length beyond the limit": [b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n"],
    "an error beyond the limit": [b"HTTP/1.1 404 No\r\nContent-Length: 99999999999\r\n\r\n"],
    "a status without end": [b"HTTP/1.1 " + b"9" * 5000 + b" OK\r\nContent-Length: 0\r\n\r\n"],
    "an unknown status": [answer(b"what?", status="418 Teapot")],
    "a foreign manifest": [manifest(msgspec.msgpack.encode({"format": "other", "nodes": []}))],
    "chunks of another size": [
        manifest(encode(Snapshot.lend(state_of()).manifest)),
        answer(b"short"),
    ],
}


@pytest.mark.parametrize("name", LIES)
@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_what_no_sound_source_sends_is_called_so(name: str, token: bytes) -> None:
    with saying(*LIES[name], token=token) as url, pytest.raises(RemoteProtocolError):
        fetched(url, token=token)


@pytest.mark.soak
def test_a_source_that_never_waits_is_not_asked_in_a_busy_loop() -> None:
    began_at, not_yet = time.monotonic(), answer(b"", status="404 Not Found")
    with saying(*[not_yet] * 50) as url, pytest.raises(RecoveryFailed):
        fetched(url)
    assert time.monotonic() - began_at > 50 * POLL_S


@given(
    st.lists(
        st.binary(max_size=40)
        | st.sampled_from([b"HTTP/1.1 200 OK\r\n", b"Content-Length: 3", b"\r\n"])
    )
)
@settings(max_examples=40, suppress_health_check=[HealthCheck.too_slow])
def test_whatever_a_source_says_only_documented_errors_come_out(parts: list[bytes]) -> None:
    with saying(b"".join(parts)) as url, pytest.raises(FAILURES):
        fetched(url, 2.0, retries=0)


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
@given(
    st.lists(
        st.binary(max_size=40)
        | st.sampled_from([b"GET / HTTP/1.1", b"GET /manifest", b"\r\n", b":"])
    )
)
@settings(max_examples=40, suppress_health_check=[HealthCheck.too_slow])
def test_whatever_a_joiner_says_the_server_serves_on(parts: list[bytes]) -> None:
    with serving(Snapshot.lend({"a": 1})) as (_, url):
        with joining(url) as joiner:
            joiner.sendall(b"".join(parts) + b"\r\n\r\n")
            joiner.shutdown(socket.SHUT_WR)
            try:
                while joiner.recv(1 << 16):
                    pass
            except ConnectionResetError:
                pass
        assert fetched(url) == {"a": 1}


@pytest.mark.parametrize(
    ("request_head", "status"),
    [
        (b"POST /manifest HTTP/1.1", b"501"),
        (b"GET /etc/passwd HTTP/1.1", b"400"),
        (b"GET /0000000000000000/chunks/0-1 HTTP/1.1", b"410"),
        (b"GET /%s/chunks/0-99 HTTP/1.1", b"400"),
        (b"GET /%s/chunks/1-1 HTTP/1.1", b"400"),
        (b"GET /%s/chunks/1-0 HTTP/1.1", b"400"),
    ],
)
def test_a_request_for_something_else_is_refused(request_head: bytes, status: bytes) -> None:
    snapshot = Snapshot.lend(state_of())
    with serving(snapshot) as (_, url):
        said = _ask(url, request_head.replace(b"%s", snapshot.id.encode()) + b"\r\n\r\n")
    assert said.startswith(b"HTTP/1.1 " + status)


def _ask(url: str, data: bytes) -> bytes:
    with joining(url) as joiner:
        joiner.sendall(data)
        return joiner.recv(1 << 16)


# ---- tokens


def test_another_token_is_refused_and_so_is_none() -> None:
    with serving(Snapshot.lend(state_of()), TOKEN) as (_, url):
        for token in (OTHER, b""):
            with pytest.raises(RecoveryFailed, match="it has a different job token"):
                fetched(url, token=token)


def test_a_source_that_does_not_know_the_token_is_not_believed() -> None:
    with (
        serving(Snapshot.lend(state_of())) as (_, url),
        pytest.raises(RecoveryFailed, match="not appear to be a member of this job"),
    ):
        fetched(url, token=TOKEN)


def test_a_connection_for_one_state_gives_no_other() -> None:
    with serving(Snapshot.lend(state_of()), TOKEN) as (_, url):
        for key, status in ((KEY, b"200"), ("another", b"404")):
            with joining(url, TOKEN, key) as joiner:
                joiner.sendall(b"GET /manifest HTTP/1.1\r\n\r\n")
                assert joiner.recv(1 << 16).startswith(b"HTTP/1.1 " + status)

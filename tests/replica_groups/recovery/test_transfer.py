"""From a donor to joiners over real sockets: whole and verified, or not at all, and nobody waits for anybody else."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import wait
from typing import Any

import pytest
import torch

from everstep.errors import ConfigError, RecoveryFailed, StateMismatch, StepInterrupted
from everstep.recovery import Snapshot
from everstep.replica_groups.recovery.http_transport import JOINERS_MAX, OFFER_S
from tests.replica_groups.recovery.trees import assert_same
from tests.replica_groups.recovery.wires import (
    DEADLINE_S,
    KEY,
    TOKEN,
    Donor,
    Proxy,
    Running,
    fetched,
    fetching,
    joining,
    serving,
    state_of,
)
from tests.support.waiting import quickest, wait_until

SMALL_CHUNKS = 1 << 14
AT_ONCE_S = 3.0  # milliseconds on an idle machine; below every timeout


@pytest.mark.parametrize("token", [b"", TOKEN], ids=["open", "token"])
def test_a_state_arrives_whole(token: bytes) -> None:
    state, progress = state_of(1), []
    with serving(Snapshot.lend(state, SMALL_CHUNKS), token) as (_, url):
        there = fetching(
            url, token=token, on_progress=lambda done, total: progress.append((done, total))
        ).run()
    assert_same(there, state)
    assert progress[-1] == (1 << 20, 1 << 20)
    assert len(progress) == (1 << 20) / SMALL_CHUNKS


def test_what_the_joiner_holds_already_is_not_sent() -> None:
    """As in a LoRA run: frozen weights, small trained ones between them. One differs where no sample looks."""
    frozen = {f"{n}.weight": torch.rand(512, 512) for n in range(6)}
    trained = {f"{n}.lora": torch.rand(512, 4) for n in range(6)}
    state = {
        "model": dict(sorted((frozen | trained).items())),
        "optimizer": {"m": torch.rand(512, 24)},
    }
    own: dict[str, Any] = {
        "model": {name: value.clone() for name, value in state["model"].items()},
        "optimizer": None,
    }
    for name in trained:
        own["model"][name].zero_()
    own["model"]["3.weight"][-1] += 1
    to_send = sum(tensor.nbytes for tensor in trained.values()) + state["optimizer"]["m"].nbytes
    with serving(Snapshot.lend(state)) as (_, url), Proxy(url, lambda _, data: data) as proxy:
        fetch = fetching(proxy.url, expected=own, in_place=True)
        assert_same(fetch.run(), state)
    assert fetch.report.bytes_from == {proxy.url: to_send + frozen["3.weight"].nbytes}
    assert proxy.passed < to_send + frozen["3.weight"].nbytes + 4096


def test_what_the_joiner_holds_already_is_not_copied_when_its_tensors_must_not_change() -> None:
    state = {"model": {name: torch.rand(512, 512) for name in ("frozen", "trained", "partly")}}
    own = {"model": {name: value.clone() for name, value in state["model"].items()}}
    own["model"]["trained"].zero_()
    own["model"]["partly"][-1] = 0
    before = {"model": {name: value.clone() for name, value in own["model"].items()}}
    with serving(Snapshot.lend(state, 256 << 10)) as (_, url):
        fetch = fetching(url, expected=own)
        fetched: Any = fetch.run()
    assert_same(fetched, state)
    assert_same(own, before)
    assert fetched["model"]["frozen"].data_ptr() == own["model"]["frozen"].data_ptr()
    assert fetch.report.bytes_from == {url: (1024 + 256) << 10}


def test_a_state_without_payload_and_one_of_many_tiny_tensors_arrive() -> None:
    for state in ({"step": 3}, {"model": {str(i): torch.full((), i) for i in range(3000)}}):
        with serving(Snapshot.lend(state)) as (_, url):
            assert_same(fetched(url), state)


def test_it_arrives_over_ipv6_and_by_name() -> None:
    with serving(Snapshot.lend(state_of()), host="localhost") as (_, url):
        assert_same(fetched(url), state_of())
    try:
        with serving(Snapshot.lend(state_of()), host="::1") as (_, url):
            assert_same(fetched(url), state_of())
    except ConfigError:
        pytest.skip("no IPv6 here")


@pytest.mark.timed
def test_who_asks_before_the_offer_gets_it_as_soon_as_it_is_made() -> None:
    with serving() as (server, url), Running(fetching(url)) as running:
        wait_until(partial(_connections, server), DEADLINE_S)
        offered_at = time.monotonic()
        server.serve(Snapshot.lend(state_of()))
        running.wait()
    assert running.state is not None
    assert running.ended_at - offered_at < AT_ONCE_S


@pytest.mark.soak
@pytest.mark.timed
def test_a_key_that_is_never_offered_fails_at_the_deadline() -> None:
    with serving() as (server, url):
        server.serve(Snapshot.lend(state_of()), "another")
        began_at = time.monotonic()
        with pytest.raises(RecoveryFailed):
            fetched(url, 0.2)
        assert 0.2 <= time.monotonic() - began_at < 0.2 + OFFER_S + AT_ONCE_S


def test_a_silent_source_fails_after_the_stall_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(RecoveryFailed, match="no answer in time"):
            fetched(url, stall_s=0.1)


@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.1:1",
        "",
        "ftp://a:1",
        "http://127.0.0.1",
        "http://[::1",
        "http://a..b:80",
        "http://:80",
    ],
)
def test_an_address_that_leads_nowhere_fails_for_now(url: str) -> None:
    with pytest.raises(RecoveryFailed):
        fetched(url)


def test_a_state_that_does_not_fit_is_refused_before_its_payload_moves() -> None:
    own = {"model": {"w": torch.ones(5)}, "step": 1, "lr": 1.0}
    size = state_of()["model"]["w"].nbytes
    with serving(Snapshot.lend(state_of())) as (_, url), Proxy(url, lambda _, data: data) as proxy:
        with pytest.raises(
            StateMismatch, match=r"model\.w is .*\(5,\) here and .*\(1024, 64\) there"
        ):
            fetched(proxy.url, expected=own)
    assert proxy.passed < size / 10


# ---- aborted, closed, withdrawn


@pytest.mark.parametrize("when", ["connecting", "waiting", "receiving"])
@pytest.mark.timed
def test_an_aborted_fetch_ends_within_milliseconds(when: str) -> None:
    def took_s() -> float:
        with _stuck(when) as (running, is_there):
            wait_until(is_there, DEADLINE_S, what=when)
            aborted_at = time.monotonic()
            running.fetch.abort()
            running.wait()
            assert isinstance(running.error, StepInterrupted)
            return running.ended_at - aborted_at

    assert quickest(took_s, 0.02) < 0.02


class _stuck:  # noqa: N801 - used as a context manager, like a function
    """A fetch that hangs at the named point, and what is true once it does."""

    def __init__(self, when: str) -> None:
        self._when = when
        self._ends: list[Any] = []

    def __enter__(self) -> tuple[Running, Any]:
        if self._when == "connecting":
            listener = self._keep(socket.create_server(("127.0.0.1", 0), backlog=0))
            address = listener.getsockname()
            for _ in range(3):  # the queue of the listener is full: no answer to a SYN
                filler = self._keep(socket.socket())
                filler.setblocking(False)
                filler.connect_ex(address)
            running = Running(fetching(f"http://127.0.0.1:{address[1]}"))
            is_there: Any = running.fetch.list_fds
        elif self._when == "waiting":
            server, url = self._keep(serving())
            running = Running(fetching(url))
            is_there = partial(_connections, server)
        else:
            _, url = self._keep(serving(Snapshot.lend(state_of(32))))
            passed = threading.Event()
            proxy = self._keep(Proxy(url, partial(self._hold, passed)))
            running = Running(fetching(proxy.url))
            is_there = passed.is_set
        return self._keep(running), is_there

    def __exit__(self, *_: object) -> None:
        for end in reversed(self._ends):
            end.__exit__(None, None, None)

    def _keep(self, end: Any) -> Any:
        self._ends.append(end)
        return end.__enter__()

    @staticmethod
    def _hold(passed: threading.Event, offset: int, data: bytes) -> bytes:
        if offset > 1 << 20:
            passed.set()
            return b""
        return data


def test_a_fetch_that_was_aborted_before_it_ran_raises_at_once() -> None:
    with serving(Snapshot.lend(state_of())) as (_, url):
        fetch = fetching(url)
        fetch.abort()
        with pytest.raises(StepInterrupted):
            fetch.run()
        fetch.abort()


@pytest.mark.parametrize(
    "how", ["close", "withdraw", pytest.param("replace", marks=pytest.mark.soak(release=True))]
)
def test_the_source_ends_it_in_the_middle(how: str) -> None:
    snapshot = Snapshot.lend(state_of(32), SMALL_CHUNKS)
    with serving(snapshot) as (server, url):
        acts: dict[str, Callable[[], None]] = {
            "close": server.close,
            "withdraw": partial(server.withdraw, KEY),
            "replace": partial(server.serve, Snapshot.lend({}), "newer"),
        }

        def act(done: int, total: int) -> None:
            if done == 2 * SMALL_CHUNKS:
                acts[how]()

        with pytest.raises(RecoveryFailed):
            fetching(url, on_progress=act).run()
        with pytest.raises(RecoveryFailed):
            fetched(url, 0.1)


def test_a_connection_that_is_cut_in_the_middle_fails() -> None:
    with serving(Snapshot.lend(state_of(4))) as (_, url):
        with Proxy(url, lambda offset, data: data if offset < 1 << 20 else None) as proxy:
            with pytest.raises(RecoveryFailed):
                fetched(proxy.url)


# ---- several joiners


def test_two_joiners_at_once_get_the_same_state() -> None:
    with serving(Snapshot.lend(state_of(16))) as (_, url):
        with Running(fetching(url)) as first, Running(fetching(url)) as second:
            first.wait()
            second.wait()
    assert_same(first.state, state_of(16))
    assert_same(second.state, state_of(16))


@pytest.mark.timed
def test_a_slow_reader_delays_neither_another_joiner_nor_the_donor() -> None:
    snapshot = Snapshot.lend(state_of(32))
    with serving(snapshot) as (server, url), _slow_reader(url, snapshot) as slow:
        wait_until(partial(_connections, server), DEADLINE_S)
        began_at = time.monotonic()
        assert_same(fetched(url), state_of(32))
        assert time.monotonic() - began_at < 5.0
        withdrawn_at = time.monotonic()
        server.withdraw(KEY)
        assert time.monotonic() - withdrawn_at < AT_ONCE_S
        wait_until(lambda: not _connections(server), DEADLINE_S)
        assert slow.fileno() >= 0


def test_a_reader_that_takes_nothing_is_cut_off_after_the_stall_timeout() -> None:
    snapshot = Snapshot.lend(state_of(32))
    with serving(snapshot, stall_s=0.1) as (server, url), _slow_reader(url, snapshot) as slow:
        # The connection may be over before anybody looks at it, but what has arrived stays.
        assert wait([slow], DEADLINE_S)
        wait_until(lambda: not _connections(server), DEADLINE_S)


def test_a_joiner_beyond_the_limit_of_connections_waits_for_its_turn() -> None:
    with serving(Snapshot.lend(state_of())) as (server, url), contextlib.ExitStack() as joiners:
        for _ in range(JOINERS_MAX):
            joiners.enter_context(joining(url))
        wait_until(lambda: len(server.list_fds()) > JOINERS_MAX, DEADLINE_S)
        answers = []
        with (
            Proxy(url, lambda _, data: answers.append(data) or data) as proxy,
            Running(fetching(proxy.url, retries=0)) as running,
        ):
            wait_until(lambda: b" 503 " in b"".join(answers), DEADLINE_S)
            joiners.close()
            assert_same(running.wait().state, state_of())


def _slow_reader(url: str, snapshot: Snapshot) -> socket.socket:
    """Asks for everything through a small window and reads none of it."""
    reader = joining(url)
    reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    reader.sendall(f"GET /{snapshot.id}/chunks/0-{snapshot.chunk_count} HTTP/1.1\r\n\r\n".encode())
    return reader


# ---- nothing is left


@pytest.mark.soak
def test_neither_threads_nor_descriptors_are_left_after_success_failure_and_abort() -> None:
    with serving(Snapshot.lend(state_of()), TOKEN) as (_, url):
        fetched(url, token=TOKEN)  # what is opened once and for all is open now
    descriptors, threads = _held()
    for _ in range(3):
        with serving(Snapshot.lend(state_of()), TOKEN) as (server, url):
            fetched(url, token=TOKEN)
            with pytest.raises(RecoveryFailed):
                fetched(url, 0.01, key="never", token=TOKEN)
            with Running(fetching(url, key="never", token=TOKEN)) as running:
                wait_until(partial(_connections, server), DEADLINE_S)
            assert isinstance(running.error, StepInterrupted)
        server.close()
    # What earlier tests had left may be gone by now, and a thread ends a moment after its socket.
    assert _held()[0] <= descriptors
    wait_until(lambda: _held()[1] <= threads, DEADLINE_S, what="the end of the threads")


def test_a_forked_child_lets_go_of_the_sockets_of_both_ends() -> None:
    with serving() as (server, url), Running(fetching(url)) as running:
        wait_until(lambda: server.is_asked_for(KEY) and running.fetch.list_fds(), DEADLINE_S)
        fds = [*server.list_fds(), *running.fetch.list_fds()]
        assert len(fds) == 3  # the listener and both ends of the connection
        pid = os.fork()
        if pid == 0:
            os._exit(sum(os.readlink(f"/proc/self/fd/{fd}") != "/dev/null" for fd in fds))
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert all(os.readlink(f"/proc/self/fd/{fd}").startswith("socket:") for fd in fds)
    assert server.list_fds() == []
    assert running.fetch.list_fds() == []


def _held() -> tuple[int, set[str]]:
    return len(os.listdir("/proc/self/fd")), {thread.name for thread in threading.enumerate()}


def _connections(server: Donor) -> bool:
    return len(server.list_fds()) > 1


def test_an_address_that_cannot_be_used_is_named() -> None:
    for host in ("a..b", "192.0.2.1"):
        with pytest.raises(ConfigError, match=host), serving(host=host):
            pass

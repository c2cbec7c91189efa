"""What members of a group tell each other: the store's protocol, the votes' frames, the step header."""

import contextlib
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from everstep.core.types import (
    LocalProtocolError,
    Member,
    MemberId,
    Quorum,
    QuorumId,
    RemoteProtocolError,
    host_and_port,
)
from everstep.errors import PeerLost, StepInterrupted
from everstep.net.frames import LENGTH, frame
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.store import (
    PURPOSE,
    AskMissing,
    Bring,
    HostedStore,
    Reply,
    Request,
    StoreClient,
    connect_store,
)
from everstep.replica_groups.collectives.wires import VotePort, Wires
from everstep.replica_groups.engine.reductions.header import ROW_NUMBERS, Contribution, StepHeader
from tests.security.fuzz.cases import Fuzz, cases
from tests.security.fuzz.damage import packed, spoiled
from tests.support.proven import accept_proven, proven

DEADLINE_S = 10.0
SEEDS = (frame(Bring("k", 0, 2, b"v" * 40)), frame(AskMissing("k")))


@pytest.fixture
def hosted() -> Iterator[HostedStore]:
    with HostedStore() as store:
        yield store


def client_of(store: HostedStore) -> StoreClient:
    return connect_store(host_and_port(store.address), lambda: False)


@cases(120)
@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_whatever_a_member_says_to_the_store_the_others_meet(
    fuzz: Fuzz, hosted: HostedStore
) -> None:
    sizes = st.integers(-2, 5) | st.sampled_from((1 << 40, -(1 << 40), 4096, 4097))
    brings = st.builds(
        Bring, key=st.sampled_from("kl"), rank=sizes, size=sizes, value=st.binary(max_size=9)
    )
    valid = packed(brings | st.from_type(Request)).map(
        lambda payload: LENGTH.pack(len(payload)) + payload
    )  # type: ignore[arg-type]
    numbers = iter(range(1 << 62))

    @given(st.lists(spoiled(valid, SEEDS), min_size=1, max_size=3), st.booleans())
    def holds(frames: list[bytes], is_framed: bool) -> None:
        with proven(host_and_port(hosted.address), PURPOSE) as hostile:
            with contextlib.suppress(ConnectionError):
                for data in frames:
                    hostile.sendall(
                        LENGTH.pack(len(data) - 4) + data[4:]
                        if is_framed and len(data) > 4
                        else data
                    )
            # One that meets itself: the store answers at once, or not at all.
            client = client_of(hosted)
            try:
                assert client.gather(f"healthy {next(numbers)}", 0, 1, b"here", DEADLINE_S) == [
                    b"here"
                ]
            finally:
                client.close()

    fuzz(holds)


@cases(80)
def test_whatever_the_store_says_is_a_gathering_or_a_lost_peer(fuzz: Fuzz) -> None:
    valid = packed(st.from_type(Reply)).map(lambda payload: LENGTH.pack(len(payload)) + payload)  # type: ignore[arg-type]

    @given(spoiled(valid, SEEDS), st.booleans())
    def holds(said: bytes, is_framed: bool) -> None:
        near, far = socket.socketpair()
        with far, contextlib.closing(StoreClient(near)) as client:
            far.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                far.send(
                    LENGTH.pack(len(said) - 4) + said[4:] if is_framed and len(said) > 4 else said
                )
            far.shutdown(socket.SHUT_WR)
            with contextlib.suppress(PeerLost):
                assert len(client.gather("k", 0, 1, b"v", DEADLINE_S)) == 1

    fuzz(holds)


def wires(rank: int, seq: int = 1) -> contextlib.closing[Wires]:
    return contextlib.closing(
        Wires(Membership(quorum_id=QuorumId(1, seq), rank=rank, size=2, timeout_s=DEADLINE_S))
    )


@cases(40)
def test_whatever_strangers_say_to_members_that_connect_they_vote(fuzz: Fuzz) -> None:
    hellos = st.binary(min_size=48, max_size=90).map(
        lambda hello: len(hello).to_bytes(2, "big") + hello
    )

    @given(st.lists(spoiled(hellos), max_size=4))
    def holds(said: list[bytes]) -> None:
        with contextlib.ExitStack() as stack:
            pair = [stack.enter_context(wires(rank)) for rank in (0, 1)]
            members = [each.open("127.0.0.1") for each in pair]
            for data in said:
                where = members[0].host, members[0].port
                stranger = stack.enter_context(socket.create_connection(where, DEADLINE_S))
                stranger.sendall(data[:1000])
                stranger.shutdown(socket.SHUT_WR)

            def vote(one: Wires) -> list[int]:
                one.connect(members)
                return one.exchange("a vote", [one.membership.rank + 5])[0]

            with ThreadPoolExecutor(2) as threads:
                assert list(threads.map(vote, pair, timeout=2 * DEADLINE_S)) == [[5], [5]]

    fuzz(holds)


@cases(30)
def test_any_address_of_a_member_is_connected_or_a_lost_peer(fuzz: Fuzz) -> None:
    hosts = st.sampled_from(
        ("127.0.0.1", "::1", "127.0.0.1\0x", "\xff\xfe", "..", "a" * 46, "127.0.0.1.")
    )

    @given(hosts, st.integers(0, 9))
    def holds(host: str, port: int) -> None:
        with wires(0) as one, pytest.raises(StepInterrupted):
            one.connect([one.open("127.0.0.1"), VotePort(host, port, b"")])

    fuzz(holds)


@cases(80)
def test_a_vote_of_any_bytes_is_a_vote_a_lost_peer_or_called_out_of_turn(fuzz: Fuzz) -> None:
    @given(spoiled(st.just((1).to_bytes(8, "little") + (3).to_bytes(8, "little"))))
    def holds(said: bytes) -> None:
        with (
            wires(0) as one,
            socket.create_server(("127.0.0.1", 0)) as peer,
            ThreadPoolExecutor(2) as threads,
        ):
            own = one.open("127.0.0.1")
            taken = threads.submit(accept_proven, peer, "votes", own.secret)
            about = f"{one.membership.key_prefix}1 to 0 round 0".encode()
            call = threads.submit(proven, (own.host, own.port), "votes", about, own.secret)
            one.connect([own, VotePort("127.0.0.1", peer.getsockname()[1], own.secret)])
            with taken.result(DEADLINE_S), call.result(DEADLINE_S) as ahead:
                ahead.sendall(said[:1000])
                ahead.shutdown(socket.SHUT_WR)
                with contextlib.suppress(StepInterrupted, LocalProtocolError):
                    one.exchange("a vote", [7])

    fuzz(holds)


QUORUM = Quorum(QuorumId(1, 1), tuple(Member(MemberId(name, 1)) for name in "ab"))


@cases(80)
def test_header_rows_of_any_numbers_are_contributions_or_a_remote_protocol_error(
    fuzz: Fuzz,
) -> None:
    limbs = st.integers(0, (1 << 21) - 1)
    whole = st.lists(
        limbs | st.integers(-(1 << 63), (1 << 63) - 1),
        min_size=2 * ROW_NUMBERS,
        max_size=2 * ROW_NUMBERS,
    )
    floats = st.lists(
        limbs.map(float) | st.floats(width=32), min_size=2 * ROW_NUMBERS, max_size=2 * ROW_NUMBERS
    )

    @given(
        whole.map(lambda row: torch.tensor(row))
        | floats.map(lambda row: torch.tensor(row, dtype=torch.float32))
    )
    def holds(rows: torch.Tensor) -> None:
        header = StepHeader(Contribution(digest=3))
        header.write(torch.empty(2 * ROW_NUMBERS), QUORUM, 0)
        header.read(rows)
        assert len(header.digest(b"1")) == 16
        with contextlib.suppress(RemoteProtocolError):
            assert len(list(header.contributions.values())) == 2

    fuzz(holds)

"""What torch's own tests ask of a rendezvous and of its store, asked of torch's backend c10d and of ours."""

import datetime
import gc
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import create_backend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import (
    create_handler as create_c10d_handler,
)

from everstep.integrations.torchrun import create_handler
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

DEADLINE_S = 20.0
TORCHS_TESTS = Path(sys.prefix) / "torch-tests"
TORCHS_TESTS_S = 1500.0  # up to 15 processes import torch at a time
Make = Callable[..., RendezvousHandler]


@pytest.fixture(params=["everstep", pytest.param("c10d", marks=pytest.mark.soak)])
def make(request: pytest.FixtureRequest) -> Iterator[Make]:
    """Makes a handler of one run id."""
    made: list[RendezvousHandler] = []
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        port = "0"  # of the first c10d handler's store

        def handler(least: int = 1, most: int = 1, **conf: str) -> RendezvousHandler:
            nonlocal port
            backend, address = request.param, f"127.0.0.{len(made) + 1}"
            conf = {"last_call_timeout": "1", "join_timeout": "15"} | conf
            if backend == "everstep":
                made.append(
                    create_handler(_told(backend, lighthouse.address, least, most, address, conf))
                )
                return made[-1]
            told = _told(
                backend,
                f"localhost:{port}",
                least,
                most,
                address,
                conf | {"is_host": str(not made)},
            )
            state, store = create_backend(told)
            assert isinstance(store, TCPStore)
            port = str(store.port)
            made.append(create_c10d_handler(store, state, told))
            return made[-1]

        yield handler
        for one in made:
            one.shutdown()
        made.clear()
        gc.collect()  # handlers of c10d refer to themselves, and hold their sockets


def _told(
    backend: str, endpoint: str, least: int, most: int, address: str, conf: dict[str, str]
) -> RendezvousParameters:
    return RendezvousParameters(backend, endpoint, "job", least, most, address, **conf)


def join(*handlers: RendezvousHandler) -> list[RendezvousInfo]:
    with ThreadPoolExecutor(len(handlers)) as threads:
        return list(threads.map(lambda handler: handler.next_rendezvous(), handlers))


def test_nodes_that_join_have_ranks_of_their_own_and_one_place_for_their_workers_to_meet(
    make: Make,
) -> None:
    infos = join(make(2, 2), make(2, 2))
    assert sorted((info.rank, info.world_size) for info in infos) == [(0, 2), (1, 2)]
    assert infos[0].bootstrap_store_info == infos[1].bootstrap_store_info


def test_a_node_may_join_again_and_again(make: Make) -> None:
    alone = make()
    for _ in range(4):
        (info,) = join(alone)
        assert (info.rank, info.world_size) == (0, 1)


@pytest.mark.soak
def test_too_few_nodes_are_waited_for_as_long_as_was_asked(make: Make) -> None:
    with pytest.raises(RendezvousTimeoutError):
        make(2, 2, join_timeout="1").next_rendezvous()


def test_a_rendezvous_is_closed_by_whoever_says_so_once_or_more_often(make: Make) -> None:
    closing, other = make(), make()
    assert not other.is_closed()
    for _ in range(2):
        closing.set_closed()  # type: ignore[no-untyped-call]
    assert closing.is_closed()
    wait_until(other.is_closed, DEADLINE_S)
    with pytest.raises(RendezvousClosedError):
        other.next_rendezvous()


def test_shutdown_closes_it_too_and_leaves_no_thread(make: Make) -> None:
    before = set(threading.enumerate())
    leaving = make()
    join(leaving)
    assert leaving.shutdown()
    assert leaving.shutdown()
    assert not set(threading.enumerate()) - before
    wait_until(make().is_closed, DEADLINE_S)


# c10d's second node does not learn where workers meet
@pytest.mark.parametrize("make", ["everstep"], indirect=True)
def test_a_node_that_waits_is_counted_until_it_is_let_in(make: Make) -> None:
    first, late = make(1, 2), make(1, 2)
    join(first)
    wait_until(lambda: first.num_nodes_waiting() == 0, DEADLINE_S)
    with ThreadPoolExecutor(1) as threads:
        joining = threads.submit(late.next_rendezvous)
        wait_until(lambda: first.num_nodes_waiting() == 1, DEADLINE_S)
        assert {join(first)[0].world_size, joining.result(DEADLINE_S).world_size} == {2}


def test_a_node_whose_handler_is_dropped_leaves_its_place_to_a_spare() -> None:
    """And when nobody can be told that the rendezvous is closed, `shutdown` says so in time."""
    before = set(threading.enumerate())
    conf = {"last_call_timeout": "1", "close_timeout": "0.5"}
    with Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse:
        first, spare, leaving = (
            create_handler(_told("everstep", lighthouse.address, 1, 2, f"127.0.0.{node}", conf))
            for node in (1, 2, 3)
        )
        assert {info.world_size for info in join(first, leaving)} == {2}
        with ThreadPoolExecutor(1) as threads:
            joining = threads.submit(spare.next_rendezvous)
            assert first.num_nodes_waiting() == 0
            del leaving
            gc.collect()
            size = 0
            while size < 2:  # the spare may come late, and is then counted as torch's agent does
                wait_until(lambda: first.num_nodes_waiting() > 0, DEADLINE_S)
                size = join(first)[0].world_size
            assert joining.result(DEADLINE_S).world_size == 2
    assert not first.shutdown()
    assert not spare.shutdown()
    wait_until(lambda: not set(threading.enumerate()) - before, DEADLINE_S)


def test_workers_meet_in_the_agents_store_unless_that_is_turned_off(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert make().use_agent_store
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    assert not make().use_agent_store


def test_the_store_adds_compares_appends_counts_and_forgets(make: Make) -> None:
    (info,) = join(make())
    store: Any = info.store
    before = store.num_keys()
    assert [store.add("n", number) for number in (1, 2, 3)] == [1, 3, 6]
    store.set("-k", "v")
    assert (store.get("n"), store.get("-k"), store.num_keys() - before) == (b"6", b"v", 2)
    assert (store.check(["n"]), store.check(["n", "other"])) == (True, False)
    assert (store.delete_key("-k"), store.num_keys() - before) == (True, 1)
    assert store.compare_set("c", "wrong", "new") == b"wrong"
    assert store.compare_set("c", "", "new") == b"new"
    assert store.compare_set("c", "wrong", "newer") == b"new"
    assert store.compare_set("c", "new", "newer") == store.get("c") == b"newer"
    store.append("a", "po")
    store.append("a", "tato")
    store.multi_set(["x", "y"], ["1", "2"])
    assert store.multi_get(["a", "x", "y"]) == [b"potato", b"1", b"2"]


def test_the_store_says_that_its_time_is_over(make: Make) -> None:
    (info,) = join(make())
    with pytest.raises(RuntimeError, match="timeout"):
        info.store.wait(["never"], datetime.timedelta(milliseconds=250))
    info.store.set("here", "")
    info.store.wait(["here"])
    info.store.set_timeout(datetime.timedelta(milliseconds=250))
    with pytest.raises(RuntimeError, match="timeout"):
        info.store.get("never")


@pytest.mark.extra
def test_torchs_own_tests_of_agent_and_store_pass_with_our_rendezvous(
    spawn: Spawner, tmp_path: Path
) -> None:
    if not TORCHS_TESTS.exists():
        pytest.skip("torch's tests are not here: `make test-extra` fetches them")
    run = spawn(
        ["-m", "tests.integrations.torchs_tests", str(TORCHS_TESTS)], env={"TMPDIR": str(tmp_path)}
    )
    code = run.wait(TORCHS_TESTS_S)
    said = run.stderr_path.read_text()
    assert code == 0, said[-20_000:]
    assert "Ran 34 tests" in said

"""The address that a rank of a restartable function announces to the others."""

import contextlib
import os
from multiprocessing.connection import Connection

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from everstep.core.restarts.attempt_coordinator import Terms
from everstep.inprocess.restart_server import connect_to_server
from everstep.settings.config import GroupSettings
from tests.support.kit.forks import Forked


def tell_the_host_of_rank_0(address: str, pipe: Connection) -> None:
    store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
    os.environ |= {
        "RANK": "0",
        "WORLD_SIZE": "2",
        "MASTER_ADDR": address,
        "MASTER_PORT": str(store.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
    }
    link, _ = connect_to_server(GroupSettings(rank=0, size=2), Terms(size=2), lambda _: None)
    with contextlib.closing(link):
        host = link.host
    pipe.send(host)


def test_rank_0_announces_master_addr_although_it_connects_there_from_another_address() -> None:
    # Debian resolves a host's own name to 127.0.1.1. A connection to it comes from 127.0.0.1.
    with Forked(tell_the_host_of_rank_0, "127.0.1.1") as rank:
        assert rank.receive() == "127.0.1.1"

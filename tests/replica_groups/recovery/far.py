"""Donors and joiners in processes of their own, to be killed and stopped with real signals."""

import contextlib
import os
import signal
from collections.abc import Iterator
from multiprocessing.connection import Connection

import torch

from everstep.recovery import Snapshot
from tests.replica_groups.recovery.wires import fetching, serving, state_of
from tests.support.kit.forks import Forked

CHUNK_BYTES = 1 << 16


@contextlib.contextmanager
def far_donors(count: int, mib: float, token: bytes = b"") -> Iterator[list[tuple[Forked, str]]]:
    """Each with its URL; they serve the same state, `state_of(mib)`."""
    with contextlib.ExitStack() as stack:
        donors = [stack.enter_context(Forked(_donate, mib, token)) for _ in range(count)]
        yield [(donor, donor.receive()) for donor in donors]


def _donate(mib: float, token: bytes, pipe: Connection) -> None:
    torch.set_num_threads(1)
    with serving(Snapshot.lend(state_of(mib), CHUNK_BYTES), token) as (_, url):
        pipe.send(url)
        pipe.poll(None)


def join_and_die(url: str, token: bytes, pipe: Connection) -> None:
    """A joiner that is killed when it has half of the state."""
    torch.set_num_threads(1)

    def die(done: int, total: int) -> None:
        if done >= total / 2:
            os.kill(os.getpid(), signal.SIGKILL)

    fetching(url, token=token, on_progress=die).run()
    pipe.send("it lived")

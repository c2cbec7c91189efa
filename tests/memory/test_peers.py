"""The tree of ranks, with a thread for each rank, and the schedule that they agree on."""

import contextlib
import operator
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from everstep.core.memory.interval import SaveCost
from everstep.core.memory.messages import NodeInfo
from everstep.core.memory.parts import CheckpointId, PartId
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer
from everstep.memory.nodes.peers import Peers, Unreachable
from everstep.memory.saving.memory_schedule import MemorySchedule
from tests.support.waiting import wait_until


def on_ranks(tokens, function):
    store = dist.HashStore()

    def rank_main(rank):
        node = NodeInfo(id=str(rank // 8), host="127.0.0.1", token=tokens[rank], is_restart=False)
        with contextlib.closing(Peers(AgentClient("", ""), node, rank, len(tokens))) as peers:
            try:
                peers.connect(store)
            except Unreachable as error:
                return str(error)
            return function(peers)

    with ThreadPoolExecutor(len(tokens)) as pool:
        results = list(pool.map(rank_main, range(len(tokens))))
    wait_until(lambda: all(it.name != "everstep-memory-peers" for it in threading.enumerate()), 60)
    return results


def test_a_reduction_reaches_every_rank_of_a_deep_tree():
    def reduce(peers):
        return peers.node, peers.local_rank, peers.all_reduce(peers.rank, operator.add)

    assert on_ranks([b"token"] * 30, reduce) == [(*divmod(rank, 8), 435) for rank in range(30)]


def test_a_rank_without_the_token_is_refused_and_all_ranks_learn_of_it():
    (reason,) = set(on_ranks([b"token", b"token", b"other"], lambda _: ""))
    assert reason.startswith("rank 2 cannot connect")


def test_ranks_at_different_steps_agree_on_one_and_a_stop_replaces_a_distant_save():
    def next_saves(peers):
        schedule = MemorySchedule(every_steps=1000)
        schedule.note_save(1000, is_copied=True)
        schedule.note_cost(1000, SaveCost(0.1))
        schedule.agree_on_save(peers)
        assert not schedule.is_due(1010 + peers.rank)
        schedule.agree_on_stop(peers)
        return next(step for step in range(1011, 3000) if schedule.is_due(step))

    assert on_ranks([b""] * 3, next_saves) == [1013] * 3


def test_a_rank_that_cannot_start_a_thread_refuses_one_fetch_and_accepts_the_next():
    def fetch_twice(peers):
        peers.barrier()
        # No thread can have a stack of this size.
        for stack_bytes in (1 << 60, 0) if peers.rank else ():
            threading.stack_size(stack_bytes)
            try:
                with pytest.raises(OSError) as caught, contextlib.closing(Buffer()) as buffer:
                    peers.fetch(PartId(CheckpointId(), 0), 0, buffer)
            finally:
                threading.stack_size(0)
            # The ranks have no agents, so an accepted fetch fails too, but at once.
            assert not isinstance(caught.value, TimeoutError)
        peers.barrier()
        return sum(it.name == "everstep-memory-peers" for it in threading.enumerate()) >= 2

    assert any(on_ranks([b"token"] * 2, fetch_twice))

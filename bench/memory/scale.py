"""Runs in-memory checkpoints on many simulated nodes, and measures one node's work for a save.

Each node is a process with the real es.MemoryCheckpointer and the agent's real MemoryServer. They
connect over loopback. Only the script's collectives are omitted. The nodes save, replace one node
and resume from memory, write a checkpoint to a directory, and resume from that with new servers.

    python bench/memory/scale.py [--nodes 16 256] [--json]
"""

import argparse
import gc
import json
import multiprocessing
import os
import statistics
import tempfile
import time

import numpy.random  # noqa: F401
import torch
import torch.distributed as dist
import torch.testing._internal.distributed.fake_pg

from everstep.core.rendezvous.node_messages import RoundInfo, Seed
from everstep.core.types import RendezvousRound
from everstep.launcher.config.settings import settings_of
from everstep.launcher.workers.memory_server import MemoryServer
from everstep.memory.checkpointer import MemoryCheckpointer

FORK = multiprocessing.get_context("fork")
SETTINGS = settings_of(["--max-restarts=1", __file__], os.environ)
ELEMENTS = 1 << 18
FIRST_TIMED = 4
LAST_STEP = 9
TIMEOUT_S = 900


def train(server, rank, barrier, *, last_step, **options):
    """Run one attempt. Return its first step, and the CPU time at the start of each step."""
    server.note_waiting()
    round_ = RoundInfo(RendezvousRound(0, ""), rank, dist.get_world_size(), store="")
    server.prepare(round_, Seed(), lambda: "127.0.0.1", is_restart=False)
    os.environ.update(server.variables())
    model = torch.nn.ParameterList([torch.full((ELEMENTS,), rank * 100.0)])
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    objects = {"model": model, "optimizer": optimizer}
    memory = MemoryCheckpointer(objects, every_steps=1, ignore=["cpu_s"], **options)
    cpu_s = {}
    for step in memory.steps(100):
        while not memory._session.saver.schedule.is_idle:
            time.sleep(0.2)
        barrier.wait()
        cpu_s[step] = time.process_time()
        assert model[0].eq(rank * 100 + step).all()
        if step == last_step:
            break
        model[0].grad = torch.full_like(model[0], -1)
        optimizer.step()
    barrier.wait()
    return min(cpu_s), cpu_s


def node(rank, nodes, folder, port, barrier, results):
    def new_server():
        return MemoryServer(SETTINGS, on_stopped=print)

    try:
        # A process must not fork while it hosts a store, whose thread may hold the resolver's lock.
        if rank == 0:
            store_server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
            port.value = store_server.port
        barrier.wait()
        store = dist.TCPStore("127.0.0.1", port.value)
        dist.init_process_group("fake", store=store, rank=rank, world_size=nodes)
        server = new_server()
        _, cpu_s = train(server, rank, barrier, last_step=LAST_STEP)
        server = new_server() if rank == 1 else server
        assert train(server, rank, barrier, last_step=LAST_STEP)[0] == LAST_STEP
        for first_step in (0, 2):
            server = new_server()
            assert train(server, rank, barrier, last_step=2, directory=folder)[0] == first_step
            server.begin_exit(has_job_finished=False)
            assert server.close(is_interrupted=bool, while_waiting=bool)
        results[rank] = (cpu_s[LAST_STEP] - cpu_s[FIRST_TIMED]) / (LAST_STEP - FIRST_TIMED)
    except BaseException:
        barrier.abort()
        raise


def measure(nodes):
    results = FORK.RawArray("d", nodes)
    barrier = FORK.Barrier(nodes, timeout=TIMEOUT_S)
    port = FORK.RawValue("i")
    with tempfile.TemporaryDirectory() as folder:
        arguments = (nodes, folder, port, barrier, results)
        processes = [
            FORK.Process(target=node, args=(it, *arguments), daemon=True) for it in range(nodes)
        ]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
            assert process.exitcode == 0
    return {"nodes": nodes, "median_s": statistics.median(results), "highest_s": max(results)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[16, 256])
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    # The nodes share what this imports.
    torch.optim.SGD([torch.zeros(1)]).step()
    gc.freeze()
    rows = [measure(nodes) for nodes in args.nodes]
    if args.json:
        print(json.dumps({"rows": rows}))
        return
    print(f"CPU time of one node for a save, relative to {rows[0]['nodes']} nodes")
    for row in rows:
        median, highest = (row[key] / rows[0][key] for key in ("median_s", "highest_s"))
        print(
            f"{row['nodes']:5} nodes: median {median:.2f} ({row['median_s'] * 1e3:.1f} ms), busiest {highest:.2f}"
        )


if __name__ == "__main__":
    main()

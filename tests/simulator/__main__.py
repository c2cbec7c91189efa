"""`python -m tests.simulator`: run seeds, one line each; a failing seed prints the command that reproduces it."""

import argparse
import dataclasses
import functools
import gc
import multiprocessing
import sys
import time
from collections.abc import Callable, Iterable

from everstep.core.member.replica import Replica
from tests.simulator.budgets import MINUTES
from tests.simulator.failovers import FailoverWorld
from tests.simulator.outages import OutageWorld
from tests.simulator.rendezvous.rendezvous import RendezvousWorld
from tests.simulator.rendezvous.rendezvous_scale import scale_rounds
from tests.simulator.scale import ScaleWorld
from tests.simulator.world import Outcome, World

SCALE_GROUPS_MIN = 1000  # from here on it is about cost

CHUNK = 100  # seeds that a worker process gets at a time
# how often each result occurred, and what to say
RunChunk = Callable[[range], tuple[dict[str, int], list[str]]]
CHUNK_TIMEOUT_S = 3600.0  # for the worst: a killed process gives no answer
COLLECT_EVERY = 16  # seeds; a world is a few MB


@dataclasses.dataclass(frozen=True)
class Size:
    """Of a schedule: replica groups and ranks of each, both from and to, of which the seed takes one; and steps."""

    groups: tuple[int, int]
    ranks: tuple[int, int]
    steps: int
    agents: bool = False
    outages: bool = False
    allows_catch_up: bool = False
    has_gpus: bool = False
    has_long_steps: bool = False
    failover: bool = False
    has_gradients: bool = False

    def world(self, seed: int, replica_type: type[Replica]) -> World:
        (fewest, most), (few, many) = self.groups, self.ranks
        span = most - fewest + 1
        ranks = few + seed // span % (many - few + 1)
        groups = fewest + seed % span
        shared = {
            "groups": groups,
            "ranks": ranks,
            "replica_type": replica_type,
            "allows_catch_up": self.allows_catch_up,
            "has_gpus": self.has_gpus,
            "has_gradients": self.has_gradients,
        }
        if self.failover:
            return FailoverWorld(seed, **shared)
        if self.outages:
            return OutageWorld(seed, agents=self.agents, **shared)
        climate = MINUTES if self.has_long_steps else None
        return World(seed, steps=self.steps, agents=self.agents, climate=climate, **shared)


def _span(text: str) -> tuple[int, int]:
    first, _, last = text.partition(":")
    return int(first), int(last or first)


def main(argv: list[str] | None = None, *, replica_type: type[Replica] = Replica) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this one and say what happened")
    parser.add_argument("--seeds", help="FROM:TO, run each and say what failed", default="0:100")
    parser.add_argument(
        "--groups",
        default="2:5",
        help="replica groups, or FROM:TO, drawn from the seed; default 2:5",
    )
    parser.add_argument("--ranks", default="1", help="of a replica group, or FROM:TO; default 1")
    parser.add_argument(
        "--steps", type=int, default=12, help="of the faulty part; half as many are to go after it"
    )
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the seeds")
    parser.add_argument("--trace", action="store_true", help="print every state change")
    parser.add_argument(
        "--agents", action="store_true", help="an agent watches over each process, and fails, too"
    )
    parser.add_argument(
        "--failover", action="store_true", help="nodes elect the lighthouse, and lose power"
    )
    parser.add_argument(
        "--outages", action="store_true", help="the lighthouse's machine fails, with its journal"
    )
    parser.add_argument(
        "--minutes", action="store_true", help="steps take up to 5 minutes, and transfers up to 30"
    )
    parser.add_argument("--catch-up", action="store_true", help="groups that rejoin catch up")
    parser.add_argument(
        "--gpus", action="store_true", help="an abort may spoil the reductions of other members"
    )
    parser.add_argument(
        "--gradients", action="store_true", help="scripts write to the buffers of their gradients"
    )
    parser.add_argument(
        "--rendezvous", action="store_true", help="nodes that agree on rounds, in place of members"
    )
    parser.add_argument(
        "--nodes", type=int, default=0, help="for --rendezvous; 0 draws 2 to 7 from the seed"
    )
    args = parser.parse_args(argv)
    _refuse_unused_options(parser, args)
    if args.rendezvous:
        return _run_rendezvous(args)
    groups, ranks = _span(args.groups), _span(args.ranks)
    if groups[0] >= SCALE_GROUPS_MIN:
        return _run_at_scale(groups[0])
    size = Size(
        groups,
        ranks,
        args.steps,
        args.agents,
        args.outages,
        args.catch_up,
        args.gpus,
        args.minutes,
        args.failover,
        args.gradients,
    )
    if args.seed is not None:
        return 0 if _run(args.seed, size, args.trace, replica_type).is_ok else 1
    run_chunk = functools.partial(
        _run_chunk, size=size, replica_type=replica_type, collects=args.jobs == 1
    )
    return 1 if _run_chunks(run_chunk, args) else 0


def _refuse_unused_options(parser: argparse.ArgumentParser, args: argparse.Namespace) -> None:
    """Exit with an error if an option is given that this kind of schedule would ignore."""
    of_seeds = {"seed", "seeds", "jobs", "trace"}
    of_members = of_seeds | {"groups", "agents", "catch_up", "gpus", "gradients"}
    if args.rendezvous and args.nodes >= SCALE_GROUPS_MIN:
        kind, used = f"--nodes {args.nodes}", {"rendezvous", "nodes"}
    elif args.rendezvous:
        kind, used = "--rendezvous", of_seeds | {"rendezvous", "nodes"}
    elif _span(args.groups)[0] >= SCALE_GROUPS_MIN:
        kind, used = f"--groups {args.groups}", {"groups"}
    elif args.failover:
        kind, used = "--failover", of_members | {"failover"}
    elif args.outages:
        kind, used = "--outages", of_members | {"outages", "ranks"}
    else:
        kind, used = "replica groups", of_members | {"ranks", "steps", "minutes"}
    for name, value in vars(args).items():
        if name not in used and value != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} does not combine with {kind}: omit it")


def _run_chunks(run_chunk: RunChunk, args: argparse.Namespace) -> int:
    """All of `--seeds` in `--jobs` processes; sums up and says the counts, returns how many lines told of failures."""
    counts: dict[str, int] = {}
    first, last = map(int, args.seeds.split(":"))
    chunks = [range(at, min(at + CHUNK, last)) for at in range(first, last, CHUNK)]
    if args.jobs > 1:
        # A process for each chunk: what a world leaves behind goes with it, which costs less than to free it.
        with multiprocessing.get_context("fork").Pool(args.jobs, maxtasksperchild=1) as pool:
            results = pool.imap(run_chunk, chunks)
            failed = _sum_up((results.next(CHUNK_TIMEOUT_S) for _ in chunks), counts)
    else:
        failed = _sum_up(map(run_chunk, chunks), counts)
    _print_line(
        f"{last - first} seeds: "
        + ", ".join(f"{n} {result}" for result, n in sorted(counts.items()))
    )
    return failed


def _run(seed: int, size: Size, is_traced: bool, replica_type: type[Replica]) -> Outcome:
    world = size.world(seed, replica_type)
    if is_traced:
        world.trace = _print_line
    outcome = world.run()
    _print_line(str(outcome))
    if not outcome.is_ok:
        _print_line(_how_to_reproduce(world))
    return outcome


def _how_to_reproduce(world: World) -> str:
    ranks = f" --ranks {world.ranks}" if world.ranks > 1 else ""
    agents = " --agents" if world.agents.are_there else ""
    if isinstance(world, FailoverWorld):
        kind = "--failover"
    elif isinstance(world, OutageWorld):
        kind = "--outages"
    else:
        kind = f"--steps {world.steps}"
    size = f"--groups {world.groups}{ranks} {kind}{agents}"
    if world.allows_catch_up:
        size += " --catch-up"
    if world.has_gpus:
        size += " --gpus"
    if world.has_gradients:
        size += " --gradients"
    if world.climate is MINUTES:
        size += " --minutes"
    return f"reproduce: python -m tests.simulator --seed {world.seed} {size} --trace"


def _run_chunk(
    seeds: range, *, size: Size, replica_type: type[Replica], collects: bool
) -> tuple[dict[str, int], list[str]]:
    """How often each result occurred, and what to say of the seeds that failed."""
    counts: dict[str, int] = {}
    said: list[str] = []
    gc.disable()  # a world is a web of cycles that lives for one seed
    gc.freeze()  # what was imported is not looked through each time
    for ran, seed in enumerate(seeds):
        world = size.world(seed, replica_type)
        outcome = world.run()
        word = outcome.result.split(" ")[0]
        counts[word] = counts.get(word, 0) + 1
        if not outcome.is_ok:
            said += [str(outcome), _how_to_reproduce(world)]
        del world
        if collects and ran % COLLECT_EVERY == COLLECT_EVERY - 1:
            gc.collect()
    if collects:
        gc.unfreeze()
        gc.enable()
    return counts, said


def _sum_up(results: Iterable[tuple[dict[str, int], list[str]]], counts: dict[str, int]) -> int:
    """Says what failed as soon as it is known; returns how many lines that were."""
    failed = 0
    for found, said in results:
        for word, count in found.items():
            counts[word] = counts.get(word, 0) + count
        for line in said:
            _print_line(line)
        failed += len(said)
    return failed


def _run_rendezvous(args: argparse.Namespace) -> int:
    if args.nodes >= SCALE_GROUPS_MIN:
        for call, describe in scale_rounds(args.nodes):
            began_at = time.process_time()
            call()
            cpu_s = time.process_time() - began_at
            _print_line(f"{describe()}, {cpu_s:.1f} s of one core for all machines")
        return 0
    if args.seed is not None:
        world = _round_world(args.seed, args.nodes)
        if args.trace:
            world.trace = _print_line
        outcome = world.run()
        _print_line(str(outcome))
        if not outcome.is_ok:
            _print_line(_how_to_reproduce_rounds(args.seed, args.nodes))
        return 0 if outcome.is_ok else 1
    failed = _run_chunks(functools.partial(_run_round_chunk, nodes=args.nodes), args)
    return 1 if failed else 0


def _round_world(seed: int, nodes: int) -> RendezvousWorld:
    return RendezvousWorld(seed, nodes=nodes or 2 + seed % 6, is_replica_group=seed // 6 % 2 == 1)


def _run_round_chunk(seeds: range, *, nodes: int) -> tuple[dict[str, int], list[str]]:
    counts = {"ok": 0, "rounds": 0}
    said: list[str] = []
    for seed in seeds:
        outcome = _round_world(seed, nodes).run()
        counts["rounds"] += outcome.rounds
        counts["ok"] += outcome.is_ok
        if not outcome.is_ok:
            said += [str(outcome), _how_to_reproduce_rounds(seed, nodes)]
    return counts, said


def _how_to_reproduce_rounds(seed: int, nodes: int) -> str:
    return (
        f"reproduce: python -m tests.simulator --rendezvous --seed {seed}"
        f"{f' --nodes {nodes}' if nodes else ''} --trace"
    )


def _run_at_scale(groups: int) -> int:
    gc.disable()  # there are no cycles to speak of, and each pass would look at all groups
    try:
        began_at = time.process_time()
        for episode in ScaleWorld(groups).run():
            now = time.process_time()
            took = f"{episode.virtual_s * 1e3:.0f} ms virtual, {now - began_at:.1f} s of one core for all machines"
            sent = f"{episode.messages} messages and {episode.bytes / 1e3:.0f} kB ({episode.messages / groups:.2f} and "
            sent += f"{episode.bytes / groups:.0f} bytes a group)"
            _print_line(f"{groups} groups, {episode.name}: {sent}, {took}")
            began_at = now
    finally:
        gc.enable()
    return 0


def _print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(main())

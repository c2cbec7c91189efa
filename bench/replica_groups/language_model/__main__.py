"""`make campaign`: a language model goes through the same faults under Everstep and two rivals.

It is `everstep campaign` on with_everstep.py, with the rivals added. A machine's speed drifts, so
the systems take turns in several rounds. docs/internals/fault-injection.md explains it.
"""

import argparse
import importlib.util
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import rounds

from everstep.cli import FOREIGN_PREFIXES
from everstep.commands.fault_injection import course, sandbox
from everstep.commands.fault_injection.plan import PORT, Contender, Plan
from everstep.errors import EverstepError

HERE = Path(__file__).parent
# A job that always goes back must still reach its next checkpoint between two failures.
SAVE_EVERY = 10
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")


def torchrun(plan: Plan, failures: int, _timeout_s: float) -> Contender:
    def command(node: str, nodes: Sequence[str]) -> list[str]:
        size = [f"--nnodes={plan.nodes}", f"--nproc-per-node={plan.nproc_per_node}"]
        place = [f"--node-rank={nodes.index(node)}", f"--master-addr={nodes[0]}"]
        return [*TORCHRUN, *size, *place, str(HERE / "with_torchrun.py"), *plan.script[1:]]

    return Contender("torchrun with checkpoints", command, failures, restarts_all=True)


def torchft(plan: Plan, failures: int, timeout_s: float) -> Contender:
    def command(node: str, _nodes: Sequence[str]) -> list[str]:
        # The oldest node is the one that is replaced, so a new one gets the share that is free.
        share = plan.machines.index(node) % plan.nodes
        run = ["--standalone", f"--nproc-per-node={plan.nproc_per_node}", "--max-restarts=1000"]
        script = [str(HERE / "with_torchft.py"), f"http://head:{PORT}", str(share), str(plan.nodes)]
        return [*TORCHRUN, *run, *script, *plan.script[1:]]

    lighthouse = (
        str(Path(sys.executable).with_name("torchft_lighthouse")),
        *("--bind", f"0.0.0.0:{PORT}", "--min_replicas", "2"),
        *("--heartbeat_timeout_ms", "2000", "--join_timeout_ms", "1000"),
    )
    return Contender("torchft 0.2.0", command, failures, lighthouse, watchdog_s=timeout_s)


RIVALS = {"torchft": torchft, "torchrun": torchrun}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python bench/replica_groups/language_model", description=__doc__
    )
    add = parser.add_argument
    add("--failures", type=int, default=100, help="Everstep's, in the last round")
    add("--rounds", type=int, default=3, help="without rivals there is only one")
    add("--round", type=int, help="run only this round, counted from 1")
    add("--seed", type=int, default=0)
    add("--kinds", type=lambda text: tuple(text.split(",")), default=(), help="such as node,hang")
    add("--model", default="small", help="small, tiny, or a name such as openai-community/gpt2")
    add("--nproc-per-node", type=int, default=1, help="the ranks of each of the three groups")
    add("--rivals", nargs="*", choices=list(RIVALS), default=["torchrun"], help="none if empty")
    add("--rival-failures", type=int, default=10, help="of each system in a round")
    add("--rival-timeout", type=float, default=10.0, help="seconds; more than a step takes")
    add("--results", type=Path, default=Path("build/campaign"))
    said = parser.parse_args()
    if said.rounds < 1 or said.round not in (None, *range(1, said.rounds + 1)):
        parser.error("--rounds must be 1 or more, and --round must be one of them")
    return said


def main() -> int:
    said = parse()
    if "torchft" in said.rivals and importlib.util.find_spec("torchft") is None:
        sys.exit("build torchft from its source for this Python, or give --rivals torchrun")
    if not said.rivals:
        return run(said, said.results, said.failures, said.seed, first=0)
    if said.round is None:
        return run_rounds(said)
    # Another system begins each round. Everstep's long run comes last of all, so that the faults
    # that are compared lie close together in time.
    rounds_left = said.rounds - said.round
    first = (1 + rounds_left) % (1 + len(said.rivals))
    failures = said.rival_failures if rounds_left else said.failures
    results = said.results / f"round-{said.round}"
    return run(said, results, failures, said.seed + rounds_left, first)


def run_rounds(said: argparse.Namespace) -> int:
    """Run each round in its own process, and so on fresh emulated machines. Then compare them."""
    if any(said.results.glob("*")):
        sys.exit(f"{said.results} is not empty: remove it, or choose another with --results")
    directories = []
    failed = []
    for number in range(1, said.rounds + 1):
        print(f"== round {number} of {said.rounds}", flush=True)
        # After Ctrl-C, `subprocess.run` would kill the round before it has written its results.
        with subprocess.Popen([sys.executable, *sys.argv, f"--round={number}"]) as process:
            if process.wait() != 0:
                failed.append(number)
        directories.append(said.results / f"round-{number}")
        if not (directories[-1] / "results.json").exists():
            sys.exit(f"round {number} has ended without results")
    text = rounds.summary(directories)
    text += "".join(f"\nEverstep has NOT passed round {number}.\n" for number in failed)
    (said.results / "results.md").write_text(text)
    print(f"== all rounds, also in {said.results / 'results.md'}\n\n{text}")
    return 1 if failed else 0


def run(said: argparse.Namespace, results: Path, failures: int, seed: int, first: int) -> int:
    checkpoints = said.results.with_name(f"{said.results.name}-checkpoints")
    arguments = ("--model", said.model, "--checkpoints", str(checkpoints))
    plan = Plan(
        script=(str(HERE / "with_everstep.py"), *arguments, "--save-every", str(SAVE_EVERY)),
        results=results,
        failures=failures,
        seed=seed,
        kinds=said.kinds,
        nproc_per_node=said.nproc_per_node,
        # A hung worker is killed as soon as the rivals' are.
        run_options=(*Plan.run_options, "--stuck-kill-timeout", str(said.rival_timeout)),
        checkpoints=checkpoints,
        save_every=SAVE_EVERY,
        replay=HERE / "task.py",
    )
    environ = {name: it for name, it in os.environ.items() if not name.startswith(FOREIGN_PREFIXES)}
    environ |= {"HF_HUB_OFFLINE": "1", "RIVAL_TIMEOUT_S": str(said.rival_timeout)}
    if said.model not in ("small", "tiny") and sandbox.MARK not in environ:
        fetch(said.model)
    rivals = [RIVALS[name](plan, said.rival_failures, said.rival_timeout) for name in said.rivals]
    return course.run(plan, environ, rivals, first=first)


def fetch(name: str) -> None:
    """Fill the hub's cache, since the campaign's machines have no way out."""
    if importlib.util.find_spec("transformers") is None:
        sys.exit(f"{name} needs transformers: {sys.executable} -m pip install transformers")
    import task

    task.make_model(name)
    task.make_texts(name)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except EverstepError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)

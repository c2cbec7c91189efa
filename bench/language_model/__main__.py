"""`make campaign`: a language model goes through 100 failures under Everstep, and rivals through 25.

It is `everstep campaign` on with_everstep.py, with the rivals added. docs/campaign.md explains it.
"""

import argparse
import importlib.util
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from everstep.campaign import course, sandbox
from everstep.campaign.plan import PORT, Contender, Plan
from everstep.cli import FOREIGN_PREFIXES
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
    parser = argparse.ArgumentParser(prog="python bench/language_model", description=__doc__)
    add = parser.add_argument
    add("--failures", type=int, default=100)
    add("--seed", type=int, default=0)
    add("--kinds", type=lambda text: tuple(text.split(",")), default=(), help="such as node,hang")
    add("--model", default="small", help="small, tiny, or a name such as openai-community/gpt2")
    add("--nproc-per-node", type=int, default=1, help="the ranks of each of the three groups")
    add("--rivals", nargs="*", choices=list(RIVALS), default=list(RIVALS), help="none if empty")
    add("--rival-failures", type=int, default=25)
    add("--rival-timeout", type=float, default=10.0, help="seconds; more than a step takes")
    add("--results", type=Path, default=Path("build/campaign"))
    return parser.parse_args()


def main() -> int:
    said = parse()
    if "torchft" in said.rivals and importlib.util.find_spec("torchft") is None:
        sys.exit("torchft is not installed: run `make campaign`, or give --rivals torchrun")
    checkpoints = said.results.with_name(f"{said.results.name}-checkpoints")
    arguments = ("--model", said.model, "--checkpoints", str(checkpoints))
    plan = Plan(
        script=(str(HERE / "with_everstep.py"), *arguments, "--save-every", str(SAVE_EVERY)),
        results=said.results,
        failures=said.failures,
        seed=said.seed,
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
    return course.run(plan, environ, rivals)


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

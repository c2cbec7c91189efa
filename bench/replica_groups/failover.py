"""Seconds from a node's loss of power until the others commit a step without it. It needs root.

    python bench/replica_groups/failover.py [--nodes 3 5] [--moments forward round] [--json]

The nodes are network namespaces that run the README's command. The node of the lighthouse loses
power once at each moment of a step, of a join and of a failure round, and is then started again.
For comparison, another node loses power twice. At the end the job's weights are compared with a
replay of its committed batches.
"""

import argparse
import json
import statistics
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.launcher.failover.moments import MOMENTS, bring_back, others
from tests.launcher.failover.nodes import Nodes
from tests.support.namespaces import why_not
from tests.support.processes import Spawner


def pause_s(nodes: Nodes, victim: str, moment: str) -> float:
    MOMENTS[moment](nodes, victim)
    since = nodes.lost_power_at
    commits = (c.at for c in nodes.commits() if c.at > since and c.groups < len(nodes.names))
    took_s = min(commits) - since
    bring_back(nodes, victim)
    return round(took_s, 2)


def measure(count: int, moments: list[str]) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as name, Spawner(Path(name)) as spawn:
        with Nodes(spawn, Path(name), count) as nodes:
            nodes.start_all()
            nodes.until_any_may_fail()
            of_leader = {each: pause_s(nodes, nodes.leader("node0"), each) for each in moments}
            of_others = [
                pause_s(nodes, others(nodes, nodes.leader("node0"))[0], "forward") for _ in range(2)
            ]
            nodes.finish()
    ratio = statistics.median(of_leader.values()) / statistics.median(of_others)
    return {"nodes": count, "leader_s": of_leader, "other_s": of_others, "ratio": round(ratio, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 5])
    parser.add_argument("--moments", nargs="+", choices=list(MOMENTS), default=list(MOMENTS))
    parser.add_argument("--json", action="store_true")
    said = parser.parse_args()
    if why_not():
        print(f"not measured: {why_not()}")
        return
    rows = []
    for count in said.nodes:
        rows.append(measure(count, said.moments))
        if not said.json:
            print(*(f"{name}: {value}" for name, value in rows[-1].items()), sep="\n  ", flush=True)
    if said.json:
        print(json.dumps({"rows": rows}))


if __name__ == "__main__":
    main()

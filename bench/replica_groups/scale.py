"""What grows with the number of groups: bytes, connections, and the work of the job's servers.

    python bench/replica_groups/scale.py [--groups 8 16 32 64 128] [--transfer-s 2] [--nodes 1024] [--ranks 8] [--json]

Each number of `--groups` is a real job, whose groups have one rank. It starts with unequal weights,
loses two groups to SIGKILL one after the other, saves and ends. Then all groups resume.

    start, resume    what the busiest group has sent before the first step, in sizes of the state
    connections      the most TCP connections that a rank has, after the kills
    store_kb         what the stores have sent and received for the rebuild after a kill

Each number of `--nodes` is a job of made-up nodes, which talk to a real lighthouse and to real
stores but do not train. The rows have those servers' bytes in both directions, and their processor
time. Either option may be given without numbers, which skips that part.
"""

import argparse
import json
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from everstep.net.descriptors import raise_descriptor_limit

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers import made_up_nodes, many_groups


def print_table(rows: Iterable[dict[str, Any]]) -> None:
    """Print each row as soon as it is measured, since a large job takes minutes."""
    for number, row in enumerate(rows):
        if number == 0:
            print("\n" + "".join(f"{name:>16}" for name in row))
        print("".join(f"{cell:>16}" for cell in row.values()), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--groups", type=int, nargs="*", default=[8, 16, 32, 64, 128])
    parser.add_argument(
        "--transfer-s", type=float, default=2.0, help="how long one connection needs for the state"
    )
    parser.add_argument("--nodes", type=int, nargs="*", default=[1024])
    parser.add_argument("--ranks", type=int, default=8, help="the ranks of a made-up node")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if any(size < 4 for size in (*options.groups, *options.nodes)):
        parser.error("a job needs at least 4 groups or nodes, since some are killed")
    if options.transfer_s <= 0 or options.ranks < 1:
        parser.error("--transfer-s and --ranks must be positive")
    raise_descriptor_limit()
    real = (many_groups.measure(groups, options.transfer_s) for groups in options.groups)
    made_up = (
        row for nodes in options.nodes for row in made_up_nodes.measure(nodes, options.ranks)
    )
    if options.json:
        print(json.dumps({"benchmark": "scale", "groups": list(real), "nodes": list(made_up)}))
    else:
        print_table(real)
        print_table(made_up)


if __name__ == "__main__":
    main()

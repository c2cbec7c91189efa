"""`make soak`: the soak tests, and beside them the simulator over many seeds (soak_seeds.py)."""

import argparse
import os

from tests import side_by_side

SOAK = ("-vv", "-m", "soak", "--hypothesis-profile=soak", "--durations=15")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--seeds", default="0:60000", help="FROM:TO")
    parser.add_argument("tests", nargs="*", help="what to give to pytest; default: all")
    args = parser.parse_args()
    return side_by_side.run(
        tests=(*side_by_side.PYTEST, *side_by_side.NO_TIME_LIMIT, *SOAK, *args.tests),
        simulator=("tests.soak_seeds", args.seeds, str(os.cpu_count() or 1)),
    )


if __name__ == "__main__":
    raise SystemExit(main())

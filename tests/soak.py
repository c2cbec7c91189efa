"""`make soak`: the soak tests, and beside them the simulator on fresh seeds (soak_seeds.py).

Then the tests of `make test` run once in each join mode. Under `make test` each of them meets only
the mode that its script gets by default.
"""

import argparse

from tests import side_by_side

SOAK = ("-vv", "-m", "soak", "--hypothesis-profile=soak", "--durations=15")
JOIN_MODES = ("run_along", "wait")
# No test in these folders of tests/ trains in replica groups, so the join mode cannot matter.
WITHOUT_GROUPS = (
    "checkers",
    "collectives",
    "core",
    "fuzz",
    "link",
    "monitor",
    "net",
    "rendezvous",
    "simulator",
)


def in_join_mode(mode: str) -> side_by_side.Pass:
    command = (*side_by_side.PYTEST, *(f"--ignore=tests/{folder}" for folder in WITHOUT_GROUPS))
    return side_by_side.Pass(
        f"the tests with EVERSTEP_JOIN={mode}", command, {"EVERSTEP_JOIN": mode}
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", default="60", help="for the simulator")
    parser.add_argument(
        "tests", nargs="*", help="what to give to pytest, for the soak tests only; default: all"
    )
    args = parser.parse_args()
    return side_by_side.run(
        tests=(*side_by_side.PYTEST, *side_by_side.NO_TIME_LIMIT, *SOAK, *args.tests),
        simulator=("tests.soak_seeds", "--minutes", args.minutes),
        then=[] if args.tests else [in_join_mode(mode) for mode in JOIN_MODES],
    )


if __name__ == "__main__":
    raise SystemExit(main())

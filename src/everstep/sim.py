"""Keeps `python -m everstep.sim` working, the command that ran the simulator in release 0.1.0.

The simulator is a part of the tests. The wheel has a copy of it in the folder `simulator_copy`.
"""

import runpy
import sys
from pathlib import Path

from everstep.settings.releases import say_outdated

PACKAGE = Path(__file__).parent


def main() -> None:
    copy = PACKAGE / "simulator_copy"
    # `root` is the folder that contains `tests/`: the wheel's copy, or the top of a checkout.
    root = copy if copy.is_dir() else PACKAGE.parents[1]
    say_outdated("python -m everstep.sim", "run `python -m tests.simulator` in a checkout")
    sys.path.insert(0, str(root))
    runpy.run_module("tests.simulator", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()

"""The demo's model as a job to play with: it trains until Ctrl-C, and any worker may be killed.

everstep run --replica-groups auto --nproc-per-node 3 -m everstep.commands.demo.worker
"""

import torch

import everstep as es
from everstep.commands.demo import PRINT_EVERY_STEPS, Training, print_line


def main() -> None:
    torch.set_num_threads(1)
    with es.Manager(join="run_along") as manager:
        for result, loss in Training(manager).steps():
            # One group prints the first step, and then one in every PRINT_EVERY_STEPS.
            if (
                result.committed
                and result.step % PRINT_EVERY_STEPS == 1
                and manager.participating_rank() == 0
            ):
                print_line(f"step {result.step}: loss {loss:.2f}, {result.participants} groups")


if __name__ == "__main__":
    main()

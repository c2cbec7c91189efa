"""What it costs a plain script that `everstep run` counts its optimizer steps.

    python bench/launcher/step_watch.py [--blocks 41] [--steps 200] [--json]

One worker trains under `everstep run`, in blocks of steps with and without the hook, in turn. A
third series is again without it, and shows what the measurement can see. The ratios are those of
neighbouring blocks: lower quartile / median / upper quartile. The agent watches all the while; its
processor time during the training is given as a share of one core.
"""

import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from workers.job import EVERSTEP, Job

MODELS = {"one weight": (1, 1), "an MLP of 0.13 M parameters": (256, 2)}
HOOK_CALLS = 100_000
PATIENCE_S = 3600.0


def agent_cpu_s() -> float:
    with open(f"/proc/{os.getppid()}/stat", encoding="ascii") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(blocks: int, steps: int) -> dict:
    """This runs in the worker."""
    import torch
    from torch.optim.optimizer import _global_optimizer_post_hooks as hooks

    torch.set_num_threads(1)
    ((key, hook),) = hooks.items()
    rows = []
    began_at, cpu_before_s = time.monotonic(), agent_cpu_s()
    for name, (width, depth) in MODELS.items():
        model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(depth)))
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-6)
        batch = torch.randn(16, width)

        def block_s(has_hook: bool, model=model, optimizer=optimizer, batch=batch) -> float:
            hooks.clear()
            if has_hook:
                hooks[key] = hook
            before_s = time.process_time()
            for _ in range(steps):
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
            return time.process_time() - before_s

        block_s(has_hook=True)
        times = [(block_s(True), block_s(False), block_s(False)) for _ in range(blocks)]
        rows.append(
            {
                "model": name,
                "step_us": 1e6 * statistics.median(plain for _, plain, _ in times) / steps,
                "with_hook": statistics.quantiles(hooked / plain for hooked, plain, _ in times),
                "noise": statistics.quantiles(again / plain for _, plain, again in times),
            }
        )
    agent_share = (agent_cpu_s() - cpu_before_s) / (time.monotonic() - began_at)
    before_s = time.process_time()
    for _ in range(HOOK_CALLS):
        hook(optimizer, (), {})
    hook_us = 1e6 * (time.process_time() - before_s) / HOOK_CALLS
    return {"rows": rows, "hook_us": hook_us, "agent_share": agent_share}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--blocks", type=int, default=41)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        print(json.dumps(measure(max(2, args.blocks), args.steps)))
        return
    run = [*EVERSTEP, "run", "--no-standby", "--log-level", "error"]
    worker = [__file__, "--worker", *sys.argv[1:]]
    with Job(PATIENCE_S) as job:
        launcher = job.launch("the launcher", [*run, *worker])
        job.until_done(launcher)
        found = job.next_report(launcher)
    if args.json:
        print(json.dumps(found))
        return
    for row in found["rows"]:
        hooked, noise = (" / ".join(f"{it:.3f}" for it in row[k]) for k in ("with_hook", "noise"))
        print(
            f"{row['model']}, {row['step_us']:.0f} us a step: {hooked} with the hook; noise {noise}"
        )
    print(f"the hook alone: {found['hook_us']:.2f} us a call")
    print(f"the agent with its lighthouse: {100 * found['agent_share']:.1f} % of a core")


if __name__ == "__main__":
    main()

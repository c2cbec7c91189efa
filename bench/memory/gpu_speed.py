"""A save's pause and a restart's phases on one GPU, beside torchrun with `dcp.async_save` to a disk.

    python bench/memory/gpu_speed.py [--layers 24] [--compile] [--only everstep] [--device cpu]

A GPT trains with AdamW, saves a few times, and is killed. By default it has 16 GiB of state, or less
on a GPU with under 80 GiB. A save's pause is how much longer than usual the two steps after it take.
The first two saves allocate memory, so they are counted apart. The last line is JSON.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

WORKER = Path(__file__).resolve().parents[1] / "workers/gpu_speed_worker.py"
LAUNCHERS = {"everstep": ("everstep.cli", "run"), "torchrun": ("torch.distributed.run",)}
WARM_UP_SAVES = 2


def events_of(way, settings):
    command = [sys.executable, "-m", *LAUNCHERS[way], "--standalone", "--local-addr=127.0.0.1"]
    command += ["--max-restarts=1", WORKER, json.dumps(settings | {"way": way})]
    # Without this, torchrun's restarted workers may never meet.
    environment = os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(command, cwd=folder, env=environment, check=True)
        return list(map(json.loads, Path(folder, "events").read_text().splitlines()))


def figures_of(events, saves, every_steps):
    kill = next(number for number, it in enumerate(events) if it["event"] == "kill")
    ends = [it for it in events[:kill] if it["event"] in ("step", "written")]
    seconds = {b["step"]: b["at"] - a["at"] for a, b in itertools.pairwise(ends) if "step" in b}
    usual = statistics.median(seconds.values())
    measured = range((WARM_UP_SAVES + 1) * every_steps, (saves + 1) * every_steps, every_steps)
    pauses = [seconds[step] + seconds[step + 1] - 2 * usual for step in measured]
    early = [it - usual for step, it in seconds.items() if step < measured.start]
    restart = events[kill:]
    return {
        "state, GiB": next(it["state_bytes"] for it in events if "state_bytes" in it) / 2**30,
        "step, s": usual,
        "pause for a save, s": statistics.median(pauses),
        "longest pause until the second save, s": max(early),
        "all pauses until then, s": sum(early),
        "resumed at step": restart[-1]["step"],
        **{f"restart: {b['event']}, s": b["at"] - a["at"] for a, b in itertools.pairwise(restart)},
        "from the kill to the loop, s": restart[-2]["at"] - restart[0]["at"],
    }


def fitting_layers():
    query = ["nvidia-smi", "--query-gpu=memory.total", "--format=csv,noheader,nounits", "--id=0"]
    return max(1, min(24, (int(subprocess.check_output(query)) - 12_000) // 2800))


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cuda")
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--layers", type=int)
    parser.add_argument("--tokens", type=int, default=32768, help="the tokens in a step")
    parser.add_argument("--saves", type=int, default=5)
    parser.add_argument("--every-steps", type=int, default=8)
    parser.add_argument("--compile", dest="is_compiled", action="store_true")
    parser.add_argument("--only", choices=LAUNCHERS)
    settings = vars(parser.parse_args())
    only = settings.pop("only")
    settings["layers"] = settings["layers"] or fitting_layers()
    found = {}
    for way in [only] if only else LAUNCHERS:
        figures = figures_of(events_of(way, settings), settings["saves"], settings["every_steps"])
        found[way] = {name: round(value, 3) for name, value in figures.items()}
        print(json.dumps(found), flush=True)


if __name__ == "__main__":
    main()

"""Measures the memory that `everstep export` needs, for models with many or few tensors.

The rival is `torch.load()` of the exported model. Both figures are the peak of anonymous memory,
which the kernel cannot drop, and include Python and torch.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TRAIN = """
import sys, torch, everstep as es
count, size = map(int, sys.argv[1:])
model = torch.nn.ParameterList(torch.ones(size // count // 4) for _ in range(count))
optimizer = torch.optim.SGD([model[0]])
memory = es.MemoryCheckpointer({"model": model, "optimizer": optimizer}, directory="resume")
for _ in memory.steps(1):
    optimizer.step()
"""
EVERSTEP = [sys.executable, "-m", "everstep.cli"]


def peak_bytes(command: list[str], folder: str) -> int:
    peak = 0
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            status = Path(f"/proc/{process.pid}/status").read_text()
            if found := re.search(r"RssAnon:\s+(\d+)", status):
                peak = max(peak, 1024 * int(found[1]))
            time.sleep(0.02)
    if process.returncode:
        sys.exit(f"{command} has failed")
    return peak


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensors", type=int, nargs="+", default=[2_000, 100_000])
    parser.add_argument("--bytes", type=int, default=1_300_000_000)
    args = parser.parse_args()
    for count in args.tensors:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "train.py").write_text(TRAIN)
            run = ["run", "--standalone", "--no-standby", "train.py", str(count), str(args.bytes)]
            subprocess.run([*EVERSTEP, *run], cwd=folder, check=True, capture_output=True)
            ours = peak_bytes([*EVERSTEP, "export", "resume", "model.pt"], folder)
            load = "import time, torch; state = torch.load('model.pt'); time.sleep(0.1)"
            rival = peak_bytes([sys.executable, "-c", load], folder)
        print(f"{count:,} tensors: {ours / 1e9:.2f} GB, {ours / rival:.2f} times torch.load()")


if __name__ == "__main__":
    main()

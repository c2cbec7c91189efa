"""Asks nvidia-smi how fast this node's GPUs run, and what throttles them.

NVIDIA's Python bindings would call the driver within the agent. A faulty GPU can block such a call
for good, and only a separate process can be given a timeout.
"""

import subprocess

from everstep.core.stragglers.messages import TEXT_CHARS_MAX, GpuClock, NodeClocks

# This is shorter than a measurement, whose result can thus say that nvidia-smi hangs.
TIMEOUT_S = 30.0
_REASONS = ("hw_slowdown", "hw_thermal_slowdown", "sw_thermal_slowdown", "sw_power_cap")
_NUMBERS = ("index", "clocks.sm", "clocks.max.sm")
_FIELDS = (*_NUMBERS, *(f"clocks_throttle_reasons.{it}" for it in _REASONS))


def read_clocks() -> NodeClocks:
    """Return the clocks of all GPUs of this machine, or why they are not known. This blocks."""
    query = ["nvidia-smi", f"--query-gpu={','.join(_FIELDS)}", "--format=csv,noheader,nounits"]
    try:
        answer = subprocess.run(
            query, capture_output=True, text=True, errors="replace", timeout=TIMEOUT_S, check=False
        )
    except OSError as error:
        return NodeClocks(error=f"nvidia-smi cannot be run: {error.strerror}")
    except subprocess.TimeoutExpired:
        return NodeClocks(error="nvidia-smi is not responding")
    gpus = []
    for line in answer.stdout.splitlines():
        cells = [cell.strip() for cell in line.split(",")]
        numbers, states = cells[: len(_NUMBERS)], cells[len(_NUMBERS) :]
        # Other lines are warnings of the driver, or have "[N/A]" for the clocks.
        if len(cells) == len(_FIELDS) and all(it.isdecimal() for it in numbers):
            index, mhz, max_mhz = map(int, numbers)
            active = (it for it, state in zip(_REASONS, states, strict=True) if state == "Active")
            gpus.append(GpuClock(index, mhz, max_mhz, tuple(active)))
    if gpus:
        return NodeClocks(tuple(gpus))
    output = " ".join((answer.stdout + answer.stderr).split())
    return NodeClocks(error=f"nvidia-smi reports no clocks: {output}"[:TEXT_CHARS_MAX])

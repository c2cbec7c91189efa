"""`everstep stragglers`: has a running job measured, and prints what slows it down.

The command asks the lighthouse again and again, which keeps the sampling going
(core/stragglers/measurement.py). The progress goes to stderr, and the result to stdout.
"""

import contextlib
import json
import math
import secrets
import sys
import time

import msgspec

from everstep.commands.declaration import print_line
from everstep.core.status.explanation import exact_span, one_line
from everstep.core.status.stall_time import STALLED_S
from everstep.core.stragglers import wording
from everstep.core.stragglers.measurement import Answer, Result
from everstep.errors import EverstepError
from everstep.link.operate import ask
from everstep.link.websocket.dial import LinkTarget

ASK_EVERY_S = 1.0
# A terminal's line is rewritten after each answer. A file gets a line at this interval.
LINE_EVERY_S = 30.0


def find_stragglers(target: LinkTarget, *, as_json: bool) -> None:
    """Measure the job, and print the result. Raises EverstepError."""
    answer = _measure(target)
    lines = [one_line(line) for line in _lines(answer, target)]
    if not as_json:
        print_line("\n".join(lines))
        return
    entries = {
        **msgspec.to_builtins(answer.result or Result()),
        "steps": answer.steps,
        "clocks": msgspec.to_builtins(answer.clocks),
        "slow_groups": answer.slow_groups,
        "text": "\n".join(lines),
    }
    print_line(json.dumps(entries))


def _measure(target: LinkTarget) -> Answer:
    asker = secrets.token_hex(8)
    is_terminal = sys.stderr.isatty()
    shown_at = -math.inf
    try:
        while True:
            answer = msgspec.json.decode(ask(target, "stragglers", asker=asker), type=Answer)
            if answer.result is not None or answer.slow_groups is not None:
                return answer
            if is_terminal:
                sys.stderr.write(f"\r\x1b[K{_progress(answer)}")
            elif time.monotonic() >= shown_at + LINE_EVERY_S:
                shown_at = time.monotonic()
                sys.stderr.write(f"{_progress(answer)}\n")
            sys.stderr.flush()
            time.sleep(ASK_EVERY_S)
    finally:
        if is_terminal:
            sys.stderr.write("\r\x1b[K")
        # If this does not arrive, the request expires within seconds.
        with contextlib.suppress(EverstepError):
            ask(target, "stragglers", asker=asker, is_last="1")


def _progress(answer: Answer) -> str:
    text = f"measuring: {answer.steps:,} steps so far"
    if answer.remaining_s is not None:
        text += f", about {exact_span(max(1, round(answer.remaining_s)))} to go"
    if answer.step_s_ago > STALLED_S:
        text += f" (the last step was {exact_span(answer.step_s_ago)} ago)"
    return text


def _lines(answer: Answer, target: LinkTarget) -> list[str]:
    result = answer.result
    if result is None:
        return _about_groups(answer.slow_groups or {}, target)
    if (finding := result.finding) is None:
        lines = [wording.about_no_finding(result)]
    else:
        exclude = target.command("nodes", "exclude", finding.node) if result.nodes > 1 else ""
        lines = [wording.describe(finding), wording.remedy(finding, exclude)]
    lines += wording.limits(result)
    if result.may_be_gpu and answer.clocks:
        lines.append("The GPUs' clocks, by nvidia-smi:")
        lines += [f"  {line}" for line in wording.about_clocks(answer.clocks)]
    return lines


def _about_groups(slow: dict[str, str], target: LinkTarget) -> list[str]:
    if not slow:
        return [
            "no group is known to hold up the others. The lighthouse compares the groups all the "
            "time, and needs a minute and three steps after each change of the groups."
        ]
    drain = target.command("drain", next(iter(slow)))
    return [
        *(f"group {name} is slow (a straggler): {why}" for name, why in slow.items()),
        f"Check its machine and its data, or continue without it: `{drain}`",
    ]

"""Summarizes torch's flight recorder in a worker, for its agent (collective_probe.py).

This runs on the thread "everstep-stacks" while the script may hang. It imports nothing of torch,
and uses only what the script has loaded. torch has no public way to read the recorder.

A full dump has up to 2,000 entries, and may take a quarter of a second with the GIL. So the agent
normally asks only for the counters, and the entries are read again only when those have changed.
"""

import json
import math
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

from everstep.core.hangs.stacks import own_line

_C10D = "torch.distributed.distributed_c10d"
_BINDINGS = "torch._C._distributed_c10d"
# Each backend has a recorder of its own. These two have a function each.
_DUMP_FUNCTIONS = {"gloo": "_dump_fr_trace_json", "nccl": "_dump_nccl_trace_json"}
# Gloo's function dumps these too, if given their name. A script's "nccl" stands for "nccl2".
_NAMED_BACKENDS = ("nccl2", "nccl-lazy")
TENSORS_MAX = 3

_Json = dict[str, Any]


class FlightRecorder:
    """Reads torch's flight recorder for the agent, and caches what the last full dump showed."""

    def __init__(self) -> None:
        # These are from the latest full dump, which was taken at these counters.
        self._counters: list[tuple[int, int]] | None = None
        self._entered: dict[str, int] = {}
        self._timeouts_s: set[float] = set()
        self._pending: list[tuple[_Json, int]] = []

    def answer(self, *, with_state: bool) -> bytes:
        """Return the JSON of an Answer, as collective_probe.py defines it."""
        try:
            counters = [
                (int(status["last_enqueued_collective"]), int(status["last_completed_collective"]))
                for _, dump in _dumps(with_entries=False)
                for status in dump["pg_status"].values()
            ]
            state = self._state(counters) if with_state else None
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
            # The format is private to torch, and the script may be destroying its groups.
            return json.dumps({"error": repr(error)}).encode()
        timeout_s = min(self._timeouts_s, default=0.0)
        return json.dumps({"counters": counters, "state": state, "timeout_s": timeout_s}).encode()

    def _state(self, counters: list[tuple[int, int]]) -> _Json | None:
        """Return the fields of a RankState, or None if the script has no process group."""
        c10d = sys.modules.get(_C10D)
        if c10d is None or not c10d.is_initialized():
            return None
        if counters != self._counters:
            self._entered = {}
            self._pending = []
            # The dump's own `pg_config` is empty for Gloo.
            world = c10d._world
            members = {name: world.pg_group_ranks[it] for it, name in list(world.pg_names.items())}
            for backend, dump in _dumps(with_entries=True):
                self._read(backend, dump, {name: sorted(it) for name, it in members.items()})
            self._counters = counters
        # torch stamps its entries with the wall clock.
        pending = [
            fields | {"waited_s": max(0, time.time_ns() - created_ns) / 1e9}
            for fields, created_ns in self._pending
        ]
        return {"rank": c10d.get_rank(), "entered": self._entered, "pending": pending, **_place()}

    def _read(self, backend: str, dump: _Json, members: dict[str, list[int]]) -> None:
        """Fill in `_entered`, `_pending` and `_timeouts_s` from one backend's dump.

        `_entered` gets the number of each process group's last collective. `_pending` gets its
        oldest unfinished collective and point-to-point call, each with the time of its creation.
        """
        oldest: dict[tuple[str, bool], _Json] = {}
        for entry in dump.get("entries", ()):
            self._timeouts_s.add(entry["timeout_ms"] / 1e3)
            name = entry["process_group"][0]
            if name not in members:
                continue
            # The groups that one split has made may share their name.
            group = f"{backend}/{name}/{members[name][0]}"
            is_p2p = entry["is_p2p"]
            if not is_p2p:
                self._entered[group] = _number(entry)
            # Gloo's `state` is always "scheduled". A counter moves just before its entry retires.
            completed = int(dump["pg_status"][str(entry["pg_id"])]["last_completed_collective"])
            if not entry["retired"] and _number(entry) != completed:
                oldest.setdefault((group, is_p2p), entry)
            elif backend != "gloo":
                # NCCL completes in order, and may never retire the parts of a coalesced call.
                oldest.pop((group, is_p2p), None)
        for (group, is_p2p), entry in oldest.items():
            inputs = list(zip(entry["input_dtypes"], entry["input_sizes"], strict=True))
            tensors = [f"{dtype}[{math.prod(size)}]" for dtype, size in inputs[:TENSORS_MAX]]
            fields = {
                "group": group,
                "members": [] if is_p2p else as_ranges(members[entry["process_group"][0]]),
                "number": _number(entry),
                "operation": entry["profiling_name"].rpartition(":")[2].lstrip("_"),
                "tensors": ", ".join(tensors),
                "timeout_s": entry["timeout_ms"] / 1e3,
            }
            self._pending.append((fields, entry["time_created_ns"]))


def _dumps(*, with_entries: bool) -> Iterator[tuple[str, _Json]]:
    bindings = sys.modules.get(_BINDINGS)
    for backend, name in _DUMP_FUNCTIONS.items():
        if (dump := getattr(bindings, name, None)) is not None:
            yield backend, json.loads(dump(includeCollectives=with_entries))
    if (dump := getattr(bindings, _DUMP_FUNCTIONS["gloo"], None)) is not None:
        for backend in _NAMED_BACKENDS:
            yield backend, json.loads(dump(includeCollectives=with_entries, backend=backend))


def _number(entry: _Json) -> int:
    return int(entry["p2p_seq_id" if entry["is_p2p"] else "collective_seq_id"])


def _place() -> dict[str, str]:
    """Return the main thread's `line` in the script, and its `call` into torch.distributed."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    places = []
    call = ""
    while frame is not None:
        places.append((frame.f_code.co_filename, str(frame.f_lineno)))
        if frame.f_globals.get("__name__") == _C10D:
            call = frame.f_code.co_name
        frame = frame.f_back
    # `own_line` finds nothing in a script that is an installed package.
    innermost = ":".join(places[0]).rpartition("/")[2] if places else ""
    return {"line": own_line(places) or innermost, "call": call}


def as_ranges(ranks: Sequence[int]) -> list[tuple[int, int, int]]:
    """Return sorted ranks as arguments of `range`. A dimension of a device mesh needs only one."""
    ranges = []
    first = 0
    while first < len(ranks):
        stride = ranks[first + 1] - ranks[first] if first + 1 < len(ranks) else 1
        last = first
        while last + 1 < len(ranks) and ranks[last + 1] - ranks[last] == stride:
            last += 1
        ranges.append((ranks[first], ranks[last] + 1, stride))
        first = last + 1
    return ranges

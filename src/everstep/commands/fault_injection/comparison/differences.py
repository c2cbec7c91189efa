"""Decides which values of the run with faults differ by more than two undisturbed runs do.

`everstep campaign` compares the final objects, variables and result files in this way. The *noise*
is the relative difference between the undisturbed runs. If those two are equal to the bit, the
third must be too.
"""

import math
import statistics
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
import torch

from everstep.commands.fault_injection.comparison.snapshot import (
    FinalState,
    Key,
    Unchecked,
    Values,
    digest,
)

# A difference may be this many times the noise.
NOISE_FACTOR = 10.0
# With more noise than this, a mistake would hardly show.
NOISE_MAX = 0.01
# Only tensors with at least this many elements measure the noise. One pair of runs says little
# about a smaller tensor, and a scalar may also be a time.
ELEMENTS_MIN = 8
# With noise, a single number may differ by this many times the tensors' limit.
SCALAR_FACTOR = 100.0
SHOWN_CHARS_MAX = 60
_MISSING = "missing"


class Finding(msgspec.Struct, frozen=True):
    """One row of the result. `holds` is None for what could not be checked."""

    subject: str
    holds: bool | None
    detail: str


class _Entry(NamedTuple):
    """One value, in the two undisturbed runs and in the one with faults."""

    where: str
    first: Any
    second: Any
    faulty: Any


class Comparison:
    """Collects and compares the values of three runs.

    `add_states` and `add_files` take the two undisturbed runs first, and then the one with faults.
    `ignored` has the names of `--ignore`.
    """

    def __init__(self, ignored: Iterable[str] = ()) -> None:
        self._ignored = {it.rstrip("/") for it in ignored}
        self._entries: dict[str, list[_Entry]] = {}
        self._noises: list[float] = []

    def add_states(self, *runs: Mapping[str, FinalState]) -> None:
        nothing = FinalState(objects={}, variables={}, changed=[])
        for rank, first in runs[0].items():
            states = [run.get(rank, nothing) for run in runs]
            for entry in self._add("object", [it["objects"] for it in states], f"on {rank}"):
                if _is_large(entry.first):
                    self._noises.append(_distance(entry.first, entry.second))
            # What the loop does not change may depend on the start, as `start_epoch` does.
            variables = [it["variables"] for it in states]
            self._add("variable", variables, f"on {rank}", first["changed"])

    def add_files(self, *runs: Values) -> None:
        self._add("file", list(runs), "")

    def _add(
        self, kind: str, runs: list[Values], rank: str, keys: Iterable[Key] | None = None
    ) -> list[_Entry]:
        """Add an entry for each of the `keys` that is not ignored, and return the new entries.

        By default the keys are those of the first run and of the run with faults. `kind` and `rank`
        only label the entries in the result.
        """
        added = []
        for name, path in runs[0] | runs[2] if keys is None else keys:
            if any(f"{name}.{path}.".startswith((f"{it}.", f"{it}/")) for it in self._ignored):
                continue
            values = (run.get((name, path), _MISSING) for run in runs)
            added.append(_Entry(f"{path or 'the value'} {rank}".strip(), *values))
            self._entries.setdefault(f"{kind} {name}", []).append(added[-1])
        return added

    def findings(self) -> list[Finding]:
        # The usual noise is the median over the objects' large tensors that differ at all.
        noise = statistics.median([it for it in self._noises if it] or [0.0])
        detail = f"they differ by {noise:.1e}" if noise else "their tensors are equal to the bit"
        if noise > NOISE_MAX:
            detail += ", which would hide a mistake. Seed the script, or train for fewer steps"
        found = [_compare(subject, entries, noise) for subject, entries in self._entries.items()]
        return [Finding("two undisturbed runs", noise <= NOISE_MAX, detail), *found]


def _compare(subject: str, entries: list[_Entry], usual_noise: float) -> Finding:
    """Check the values of one object, variable or file against the noise.

    A large tensor's limit also grows with its own noise. Any other value's limit follows from
    `usual_noise` alone. A value is *varying*, and is not checked, if the undisturbed runs already
    differ too much for its limit.
    """
    for value in (it for entry in entries for it in (entry.first, entry.faulty)):
        if isinstance(value, Unchecked):
            return Finding(subject, None, value.why)
    varying = []
    wrong = []
    largest = 0.0
    for entry in entries:
        noise = _distance(entry.first, entry.second)
        limit = NOISE_FACTOR * max(noise, usual_noise)
        if not _is_large(entry.first):
            limit = min(NOISE_FACTOR * SCALAR_FACTOR * usual_noise, NOISE_FACTOR * NOISE_MAX)
        if NOISE_FACTOR * noise > limit or noise == math.inf:
            varying.append(entry)
        elif (distance := _distance(entry.first, entry.faulty)) > limit:
            wrong.append(entry)
        else:
            largest = max(largest, distance)
    if wrong:
        return Finding(subject, False, _describe(wrong[0]) + _and_more(wrong))
    if len(varying) == len(entries):
        return Finding(subject, None, "it also differs between the undisturbed runs")
    detail = f"within the noise, at {largest:.1e}" if largest else "equal"
    if varying:
        detail += f", except for what varies without faults: {varying[0].where}{_and_more(varying)}"
    return Finding(subject, True, detail)


def _is_large(value: object) -> bool:
    is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
    return is_float and value.numel() >= ELEMENTS_MIN  # type: ignore[attr-defined]


def _distance(expected: Any, actual: Any) -> float:
    """Return the relative difference. It is infinite for values that rounding cannot change."""
    if digest(expected) == digest(actual):
        return 0.0
    if type(expected) is type(actual) is float:
        expected, actual = torch.tensor([expected, actual], dtype=torch.float64, device="cpu")
    are_floats = all(torch.is_tensor(it) and it.is_floating_point() for it in (expected, actual))
    if not are_floats or expected.shape != actual.shape:
        return math.inf
    difference = (expected.double() - actual.double()).norm()
    distance = float(difference and difference / expected.double().norm())
    return math.inf if math.isnan(distance) else distance


def _describe(entry: _Entry) -> str:
    distance = _distance(entry.first, entry.faulty)
    if torch.is_tensor(entry.first) and entry.first.numel() > 1 and distance < math.inf:
        return f"{entry.where} differs by {distance:.1e}"
    return f"{entry.where} is {_shown(entry.faulty)} instead of {_shown(entry.first)}"


def _shown(value: Any) -> str:
    if torch.is_tensor(value) and value.numel() == 1:
        value = value.item()
    return " ".join(digest(value).split())[:SHOWN_CHARS_MAX] or "empty"


def _and_more(entries: list[_Entry]) -> str:
    return f" (and {len(entries) - 1:,} more)" if entries[1:] else ""

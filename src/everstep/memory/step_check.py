"""Compares the first step after a resume with its first execution, to reveal forgotten state.

The checkpoint has what is known when that step begins. The rest is recorded during the step, and
only the rank's own agent keeps it. So it is missing if the node was lost, or the step was cut short.
"""

import itertools
import math

import msgspec

from everstep.core.memory.messages import GetStepRecord, Log, PutStepRecord
from everstep.core.memory.parts import Part
from everstep.errors import RecoveryFailed
from everstep.memory.agent import Agent
from everstep.recovery.batch_checksum import UNKNOWN

DIFFERENCES_MAX = 8

LearningRates = dict[str, list[float]]
Integers = dict[str, int]

_RATES = "the learning rates"
_BATCH = "the batch"
_INTEGERS = "the loop's integer variables"


class _Record(msgspec.Struct):
    rates_in_step: LearningRates | None = None
    # These are taken when the iteration is over, so a scheduler has set the next rates.
    rates_after: LearningRates | None = None
    integers_after: Integers | None = None


class Comparison(msgspec.Struct, kw_only=True):
    """The outcome on one rank, or on several."""

    step: int
    ranks: int = 1
    # On how many ranks each subject was compared.
    compared: dict[str, int]
    # A sentence for the batch, and for each variable, that differs.
    differences: dict[str, str] = {}

    def merge(self, other: "Comparison") -> "Comparison":
        subjects = self.compared | other.compared
        differences = (other.differences | self.differences).items()
        return Comparison(
            step=self.step,
            ranks=self.ranks + other.ranks,
            compared={it: self.compared.get(it, 0) + other.compared.get(it, 0) for it in subjects},
            differences=dict(itertools.islice(differences, DIFFERENCES_MAX)),
        )

    def line(self) -> Log:
        step = f"step {self.step:,}"
        if self.differences:
            return Log(
                f"the repeated {step} differs from its first execution: "
                f"{'; '.join(self.differences.values())}. The result may be wrong. Pass the missing "
                "state to es.MemoryCheckpointer (`everstep help memory-checkpoints`)",
                is_warning=True,
            )
        same = ", ".join(
            subject if count == self.ranks else f"{subject} ({count} of {self.ranks} ranks)"
            for subject, count in self.compared.items()
            if count
        )
        unknown = " or ".join(subject for subject, count in self.compared.items() if not count)
        if not same:
            return Log(f"could not compare {step} with its first execution, which was not recorded")
        text = f"the repeated {step} matches its first execution in {same}"
        return Log(f"{text}; could not compare {unknown}" if unknown else text)


class FirstExecution:
    """Records the step that follows a save."""

    def __init__(self, agent: Agent, part: Part) -> None:
        self._agent = agent
        self._part = part
        self._record = _Record()

    def note_optimizer_step(self, rates: LearningRates) -> None:
        self._record.rates_in_step = rates
        self._send()

    def note_end(self, rates: LearningRates, integers: Integers) -> None:
        self._record.rates_after = rates
        self._record.integers_after = integers
        self._send()

    def _send(self) -> None:
        self._agent.tell(PutStepRecord(self._part, msgspec.msgpack.encode(self._record)))


class Repetition:
    """Checks the step that follows a resume. Different learning rates raise RecoveryFailed."""

    def __init__(self, agent: Agent, part: Part) -> None:
        self._agent = agent
        self._part = part
        self._first = _Record()
        self._first_before: Integers = {}
        self._before: Integers = {}
        # The script may catch the exception, so the end of the iteration raises it again.
        self._error = ""
        step = part.checkpoint.step + 1
        self.comparison = Comparison(step=step, compared={_RATES: 0, _INTEGERS: 0, _BATCH: 0})

    def note_start(self, first_integers: Integers, integers: Integers) -> None:
        self._first_before = first_integers
        self._before = integers
        if record := self._agent.ask(GetStepRecord(self._part), bytes):
            self._first = msgspec.msgpack.decode(record, type=_Record)

    def note_batch(self, first_checksum: int, checksum: int) -> None:
        is_known = UNKNOWN not in (first_checksum, checksum)
        self.comparison.compared[_BATCH] = int(is_known)
        if is_known and checksum != first_checksum:
            self.comparison.differences[_BATCH] = f"rank {self._part.index} has a different batch"

    def note_optimizer_step(self, rates: LearningRates) -> None:
        self._compare_rates(self._first.rates_in_step, rates, "in")

    def note_end(self, rates: LearningRates, integers: Integers) -> None:
        self._compare_rates(self._first.rates_after, rates, "after")
        self.comparison.compared[_RATES] = int(self._first.rates_after is not None)
        self.comparison.compared[_INTEGERS] = int(self._first.integers_after is not None)
        for name, expected in self._expected_integers(integers).items():
            if integers.get(name, expected) != expected:
                difference = f"`{name}` is {integers[name]} instead of {expected}"
                self.comparison.differences[name] = difference

    def _expected_integers(self, after: Integers) -> Integers:
        """Return the values that the variables which the step changes should have after it."""
        first_before = self._first_before
        if self._first.integers_after is not None:
            first_after = self._first.integers_after.items()
            return {name: value for name, value in first_after if first_before.get(name) != value}
        # Even without a record, a counter shows that it has fallen behind.
        return {
            name: first_before[name] + 1
            for name in sorted(after.keys() & self._before.keys() & first_before.keys())
            if self._before[name] + 1 == after[name] < first_before[name]
        }

    def _compare_rates(self, first: LearningRates | None, rates: LearningRates, when: str) -> None:
        differences = [
            f"{rate:.9g} instead of {expected:.9g} in group {group} of {name!r}"
            for name, groups in (first or {}).items()
            for group, (expected, rate) in enumerate(zip(groups, rates.get(name, ()), strict=False))
            if not math.isclose(rate, expected)
        ]
        if differences and not self._error:
            self._error = (
                f"the resume from memory is wrong: {when} step {self.comparison.step:,} the "
                f"learning rate is {', '.join(differences[:DIFFERENCES_MAX])}. Pass the scheduler, "
                "or the counter that sets the rate, to es.MemoryCheckpointer"
            )
            self._agent.warn(self._error)
        if self._error:
            raise RecoveryFailed(self._error)

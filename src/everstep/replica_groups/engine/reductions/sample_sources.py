"""Lets each sampler or loader of a script learn what all members have drawn.

The step's header (header.py) is reduced with the gradients of each backward pass. Each member fills
one row of it, a `Contribution`. That is enough for one source. With several sources, each source
also gets a header of its own, a *source header*. One extra reduction carries all the source
headers.

The extra reduction is in the same unit as the step header and the gradients. After a failure, a
unit is either kept or reduced again as a whole (reduction_log.py). So a source counts a batch as
used exactly if the batch's gradients count.
"""

import collections
import dataclasses
import functools
import operator
from typing import NamedTuple, Protocol

import torch

from everstep.core.types import Quorum
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.header import (
    ROW_NUMBERS,
    Contribution,
    Contributions,
    StepHeader,
    merge_headers,
)
from everstep.replica_groups.engine.reductions.step_result import StepResult


class SkippedData(NamedTuple):
    """What a source has skipped for a rollback: a phrase for the log, and lines for a file."""

    summary: str
    details: list[str]


class Samples(Protocol):
    """A source of samples for the groups: a DistributedSampler or a ShardedLoader."""

    @property
    def has_drawn(self) -> bool:
        """Whether the script has been given a batch for the step at hand."""

    def contribution(self) -> Contribution:
        """Return what this rank has drawn for the step at hand."""

    def before_vote(self) -> None:
        """Issue the reductions that this source needs in this step."""

    def objection_to(self, contributions: Contributions) -> str:
        """Return why these contributions must not commit together, or ""."""

    def step_decided(self, decision: StepResult) -> None:
        """Move on past the samples that have committed."""

    def leave_out(self, steps: int, *, at_step: int) -> SkippedData:
        """Skip the data of this many steps. The checkpoint of `at_step` was just loaded."""


class SourceHeaders:
    """A header for each source, by its name, and the one reduction that carries them all.

    The protocol `CopiedReduction` in reduction_log.py describes the methods.
    """

    def __init__(self, by_source: dict[str, Contribution], *, is_of_backward: bool) -> None:
        self.headers = {
            name: StepHeader(contribution, is_of_backward=is_of_backward)
            for name, contribution in by_source.items()
        }
        self._rows: torch.Tensor

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        # Each row of `_rows` holds one source's whole header, flattened.
        shape = len(self.headers), len(quorum.members) * ROW_NUMBERS
        self._rows = torch.empty(shape, dtype=torch.int64, device="cpu")
        for header, flat_header in zip(self.headers.values(), self._rows, strict=True):
            header.write(flat_header, quorum, group.rank)
        return group.allreduce(self._rows, ReduceOp.SUM, f"the samples of {list(self.headers)}")

    def result(self) -> torch.Tensor:
        return self._rows

    def buffer_to_overwrite(self) -> torch.Tensor:
        self._rows = torch.zeros_like(self._rows)
        return self._rows

    def hand_over(self) -> None:
        for header, flat_header in zip(self.headers.values(), self._rows, strict=True):
            header.read(flat_header)

    def release(self) -> None:
        pass


class SampleSources:
    """All sources of one script, by their names. The engine treats them as one."""

    def __init__(self) -> None:
        self._sources: dict[str, Samples] = {}
        # The number of sources that were made without a name, for each kind, such as "sampler".
        self._unnamed: collections.Counter[str] = collections.Counter()
        # With several sources, the `weight` that `contribution()` has returned most recently. A
        # weight is the number of batches summed in this rank's gradients. With 0, the gradients do
        # not count.
        self._latest_weight = 1
        # The source headers of the step at hand. Each call of `contribution()` appends an entry,
        # usually once per backward pass. With a single source the list stays empty.
        self._headers: list[SourceHeaders] = []

    def name_for(self, kind: str) -> str:
        """Return the next name for an unnamed source of this kind: "sampler", "sampler.1", ..."""
        number = self._unnamed[kind]
        self._unnamed[kind] += 1
        return f"{kind}.{number}" if number else kind

    def add(self, name: str, source: Samples) -> None:
        """Add a source. It replaces an earlier one of the same name."""
        # They are sorted by name, so that all members list the source headers in the same order.
        sources = {**self._sources, name: source}
        self._sources = dict(sorted(sources.items()))

    def __contains__(self, source: Samples) -> bool:
        return any(known is source for known in self._sources.values())

    @property
    def are_several(self) -> bool:
        return len(self._sources) > 1

    @property
    def have_drawn(self) -> bool:
        """Whether the script has been given any batch for the step at hand."""
        return any(source.has_drawn for source in self._sources.values())

    def contribution(self, *, is_of_backward: bool) -> tuple[Contribution, SourceHeaders | None]:
        """Return this rank's row of the step header, and the source headers.

        The caller must reduce both together. With fewer than two sources, the second value is None.
        """
        by_source = {name: source.contribution() for name, source in self._sources.items()}
        if len(by_source) < 2:
            return next(iter(by_source.values()), Contribution()), None
        self._headers.append(SourceHeaders(by_source, is_of_backward=is_of_backward))
        # `slots` is the number of parts into which a source has divided the step's samples. It is 0
        # for a source that has not drawn.
        drawing = [contribution for contribution in by_source.values() if contribution.slots]
        if drawing:
            self._latest_weight = max(row.weight for row in drawing)
        else:
            # The script is using its previous batches again, as in a second optimizer's step. There
            # are no new batches to count, so the gradients get the default weight of 1. The
            # exception is a previous weight of 0, which stays 0.
            self._latest_weight = min(self._latest_weight, 1)
        # The step header gets one row that combines all sources. Its `digest` makes the lineage
        # depend on the samples. Its `draws` lets the ranks of a group check that they drew alike.
        combined = Contribution(
            digest=functools.reduce(operator.xor, (row.digest for row in drawing), 0),
            draws=sum(row.draws for row in drawing),
            weight=self._latest_weight,
        )
        return combined, self._headers[-1]

    def before_vote(self) -> None:
        for source in self._sources.values():
            source.before_vote()

    def check(self, contributions: Contributions) -> str:
        """Return why the members' samples must not commit together, or ""."""
        reasons = (
            source.objection_to(self._drawn_from(name, contributions))
            for name, source in self._sources.items()
        )
        return next(filter(None, reasons), "")

    def step_decided(self, decision: StepResult, *, is_skipped: bool) -> None:
        """Tell each source the result, unless the script has skipped the update.

        A GradScaler skips updates, for example. The batches then count toward the next step.
        """
        if not is_skipped:
            for name, source in self._sources.items():
                source.step_decided(self._decision_for(name, decision))
        self._headers.clear()

    def skip_steps(self, steps: int, *, at_step: int) -> dict[str, SkippedData]:
        return {name: it.leave_out(steps, at_step=at_step) for name, it in self._sources.items()}

    def _decision_for(self, name: str, decision: StepResult) -> StepResult:
        """Return the decision for the source `name`, with only that source's `contributions`."""
        if not self._headers or not decision.committed:
            return decision
        drawn = self._drawn_from(name, decision.contributions)
        return dataclasses.replace(decision, contributions=drawn)

    def _drawn_from(self, name: str, of_step: Contributions) -> Contributions:
        """Return what the members have drawn from the source `name`.

        `of_step` is the step header's content. It is the answer if there is only a single source.
        """
        if not self._headers:
            return of_step
        return merge_headers([each.headers[name] for each in self._headers if name in each.headers])

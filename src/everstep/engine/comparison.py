"""Compares the members' weights, a part in each step, and finds out what is wrong where they are not equal."""

import dataclasses
import enum
import math
import secrets
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import Tensor

from everstep.collectives.process_group import ReduceOp
from everstep.collectives.votes import ProcessGroupWithVotes
from everstep.core.types import MemberId
from everstep.engine.watched import (
    Digest,
    WatchedParameters,
    is_dense,
    local_values,
    values_in_memory,
)

NOTHING = 1 << 62  # more than any digest
WITHIN_STEPS = 100
PIECE_BYTES = 32 << 20  # of weights that are handed out at a time
_WORD_BYTES = 8
_SETTINGS_MAX = (1 << 62) - 1
TEXT_BYTES = 400  # of a parameter's description, where members have different ones


class Verdict(enum.Enum):
    """What the members are, compared with each other."""

    EQUAL = "equal"  # the comparison was disturbed
    SOME_DIFFER = "some differ"  # from a majority that is equal
    NO_MAJORITY = "no majority"  # so nobody is right; always so with two
    ROUNDING = "rounding"  # nobody is wrong


@dataclasses.dataclass(frozen=True)
class Finding:
    """The same on every member, but for `text` of what one of them has said before: that is empty."""

    verdict: Verdict
    differing: tuple[int, ...] = ()  # ranks, where a majority is equal
    text: str = ""  # for people: what, where, since when, and what to do
    # Which parameter differs, and since when.
    what: str = dataclasses.field(default="", compare=False)


class Comparison:
    """Of all parameters that are watched, so that after `within` steps every byte has been compared; 0: never.

    In each step every member brings `digest(step)` to the vote. Where two differ, all call `investigate` together;
    where that finds ROUNDING, all call `level` next. The training thread's own.

    `host`: the type of device whose memory is read directly; tests name another to have all digested as on a GPU.
    """

    def __init__(
        self, within: int = WITHIN_STEPS, *, levels: bool = False, host: str = "cpu"
    ) -> None:
        if within < 0:
            raise ValueError(f"within={within} steps; use 1 or more, or 0 for no comparison")
        self._within = within
        self._host = host
        self.levels = levels  # also where nobody can tell whose weights are right
        self._parameters = WatchedParameters(within, host)
        self._first_step: int | None = None  # of this member's comparisons
        self._under_way: dict[int, Digest] = {}  # by step, where devices compute them
        self._levelled_at: int | None = None  # since members were found to round differently

    def watch(self, name: str, thing: object) -> None:
        """Compare the parameters of this module or optimizer, or of the one that this is a method of."""
        self._parameters.watch(name, thing)

    def another(self) -> "Comparison":
        """Return a comparison with the same settings, which watches nothing yet."""
        return Comparison(self._within, levels=self.levels, host=self._host)

    def modules(self) -> dict[str, torch.nn.Module]:
        """Return the watched modules, by their names."""
        return self._parameters.modules()

    def parameters(self) -> list[Tensor]:
        return [watched.parameter for watched in self._parameters.look_again().watched]

    def optimizer_state(self, module: torch.nn.Module) -> list[Tensor]:
        """Return the tensors that the watched optimizers keep for this module's parameters."""
        return self._parameters.optimizer_state(module)

    def digest(self, step: int) -> int:
        """Of this step's part of the weights: 0 to 2**62 - 1, or NOTHING.

        NOTHING agrees with everybody. One allreduce with MIN tells whether members differ: bring (digest, -digest), or
        (NOTHING, NOTHING); they do if the sum of the two results, as Python integers, is negative. Weights on a device
        are digested there, and what is returned is the digest of the step before.
        """
        if not self._within:
            return NOTHING
        if self._levelled_at is not None:
            # No two members return the same: they differ, and what is due is an investigation.
            return secrets.randbits(62) if step - self._levelled_at >= self._within else NOTHING
        if self._first_step is None or step < self._first_step:
            self._first_step = step
        layout = self._parameters.layout(step)
        if layout.is_on_host:
            return Digest(layout.pieces(step % layout.parts), layout.digest + step).value()
        return self._digest_on_device(step)

    def _digest_on_device(self, step: int) -> int:
        if step not in self._under_way:  # else an aborted step is made again, with the same weights
            layout = self._parameters.layout(step)
            digest = Digest(layout.pieces(step % layout.parts), layout.digest + step)
            self._under_way = {
                at: earlier for at, earlier in self._under_way.items() if at == step - 1
            }
            self._under_way[step] = digest
        before = self._under_way.get(step - 1)
        return before.value() if before is not None else NOTHING

    def settings(self) -> int:
        """Digest of what the optimizers step with: a number from 0 on, equal where the settings are."""
        # of numbers: the same in every process
        return hash(tuple(self._parameters.settings())) & _SETTINGS_MAX

    def level_settings(self, group: ProcessGroupWithVotes, rank: int) -> str:
        """Take over the optimizers' settings of this rank; returns the first that was different here, for people."""
        own = torch.tensor(self._parameters.settings(), dtype=torch.float64, device="cpu")
        return self._parameters.take_over(group.allgather(own)[rank].tolist())

    def investigate(self, group: ProcessGroupWithVotes, step: int, names: Sequence[str]) -> Finding:
        """What is the matter at this step, the same on every member; `names`: the members' names by rank.

        Reads all weights, and where they differ exchanges those. Call it before the optimizer steps: the gradients are
        evidence. Raises StepInterrupted or PeerLost when a peer is gone; then nothing has changed here.
        """
        layout = self._parameters.look_again()
        compared = step if layout.is_on_host else step - 1
        began, equal = self._first_step, compared - layout.parts  # when this part was compared last
        known = [began, equal if began is not None and equal >= began else None, self._levelled_at]
        header = torch.tensor(
            [layout.digest >> 1, *(-1 if at is None else at for at in known)], device="cpu"
        )
        layouts, begins, equals, levelled = group.allgather(header).T.tolist()
        # who joined has compared less than others
        equal = max(levelled) if max(levelled) >= 0 else max(equals)
        when = (
            f"since a step between {equal} and {step}"
            if equal >= 0
            else f"at step {step}, when it was first compared"
        )
        if len(set(layouts)) > 1:
            rows, what = first_difference(group, layout.texts, names)
            return _real(rows, names, f"{what}, {when}")
        digests = [
            Digest(layout.whole(index), seed=0).value() for index in range(len(layout.watched))
        ]
        values = group.allgather(torch.tensor([0, *digests], device="cpu"))[:, 1:].tolist()
        differing = [
            index for index, column in enumerate(zip(*values, strict=True)) if len(set(column)) > 1
        ]
        self._under_way.clear()
        if not differing:
            if self._levelled_at is not None:
                # Equal for so many steps: it was a flipped bit, or the other hardware has left. Compare as before.
                self._levelled_at, self._first_step = None, step
            return Finding(Verdict.EQUAL)
        if equal < 0:  # groups begin with equal weights
            equal = min((at for at in begins if at >= 0), default=step)
        suspects = layout.indices(compared % layout.parts)
        differing.sort(key=lambda index: index not in suspects)
        for watched in (layout.watched[index] for index in differing):
            if not differs_by_rounding(group, watched.parameter, step - equal):
                return _real(list(map(tuple, values)), names, f"{watched.name} differs, {when}")
        text = (
            _ROUNDING.format(layout.watched[differing[0]].name, when, names[0])
            if self._levelled_at is None
            else ""
        )
        self._levelled_at = step
        what = f"{layout.watched[differing[0]].name} differs by rounding, {when}"
        return Finding(Verdict.ROUNDING, text=text, what=what)

    def find_odd(
        self, group: ProcessGroupWithVotes, members: Sequence[MemberId], next_: str
    ) -> tuple[list[int], str]:
        """Whose script differs from the majority's, by rank, and a sentence; `next_`: what this member is about to do.

        Where there is no majority, the member that has been in the job for longest is right.
        """
        watched = self._parameters.look_again().watched
        own = [
            f"{it.name} {'trained' if it.parameter.requires_grad else 'frozen'}" for it in watched
        ]
        rows, what = first_difference(
            group, [*own, f"{next_} next"], [it.replica_id for it in members]
        )
        by_age = sorted(range(len(rows)), key=lambda rank: members[rank].incarnation)
        ((common, _),) = Counter(rows[rank] for rank in by_age).most_common(1)
        return [rank for rank, row in enumerate(rows) if row != common], what

    def level(self, group: ProcessGroupWithVotes, piece_bytes: int = PIECE_BYTES) -> None:
        """Take over the parameters of rank 0, bit for bit; all members call it together, after ROUNDING was found.

        Takes scratch memory of `piece_bytes`. Raises as a collective does: then some parameters are rank 0's, the
        others are as they were. One that is larger than `piece_bytes` may be a mix of both, which differ by rounding.
        """
        for watched in self._parameters.look_again().watched:
            values = local_values(watched.parameter)
            if values is None:
                continue
            flat = values_in_memory(values)
            for piece in torch.split(flat, piece_bytes):
                words = piece.new_zeros(len(piece) + -len(piece) % _WORD_BYTES)
                if group.rank == 0:
                    words[: len(piece)] = piece
                # of one number and zeros
                group.allreduce(words.view(torch.int64), ReduceOp.SUM).wait()
                piece.copy_(words[: len(piece)])
            if not is_dense(values):
                values.detach().copy_(flat.view(values.dtype).view(values.shape))

    def state_dict(self) -> dict[str, object]:
        """What a joiner has to know: whether, and since when, members round differently."""
        return {"levelled_at": self._levelled_at}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """With the weights of the member that it comes from."""
        self._levelled_at = state_dict["levelled_at"]
        self._first_step = None
        self._under_way.clear()


def extremes(digest: int | None) -> tuple[int, int]:
    """Return what a member brings to a MIN over all, from whose results `are_equal` tells."""
    if digest is None or digest == NOTHING:
        return NOTHING, NOTHING
    return digest, -digest


def are_equal(least: int, least_negated: int) -> bool:
    return least + least_negated >= 0


def _real(rows: Sequence[Hashable], names: Sequence[str], what: str) -> Finding:
    """A difference that is no rounding. `rows`: what each member has; equal ones have the same."""
    common, count = Counter(rows).most_common(1)[0]
    if 2 * count <= len(rows):
        return Finding(
            Verdict.NO_MAJORITY, text=_NO_MAJORITY.format(_listed(names), what), what=what
        )
    differing = tuple(rank for rank, row in enumerate(rows) if row != common)
    return Finding(
        Verdict.SOME_DIFFER,
        differing,
        _SOME_DIFFER.format(_listed([names[it] for it in differing]), what),
        what,
    )


_NO_MAJORITY = (
    "the replica groups {} train different models: {}. Usually the optimizer steps a parameter that no "
    "DistributedDataParallel averages: wrap every module that trains. Or each script changes gradients or weights by "
    "random numbers or data of its own: draw the same ones everywhere, from a generator seeded with "
    "manager.current_step(). If neither is so, test the machines' memory and GPUs."
)
_SOME_DIFFER = (
    "replica group {} has other weights than the majority: {}. Usually memory or a GPU flips bits there, or the script "
    "takes another branch. If it happens there again, test the machine."
)
_ROUNDING = (
    "the replica groups' weights differ by rounding: {}, {}. Their hardware or libraries do not compute alike to the "
    "last bit. There is nothing to do: now and then all take over the weights of {}."
)


def first_difference(
    group: ProcessGroupWithVotes, own: Sequence[str], names: Sequence[str]
) -> tuple[list[Hashable], str]:
    """What each member has, and a sentence. The members' texts are not all the same."""
    length = int(group.allgather(torch.tensor([len(own)], device="cpu")).max())
    digests = [xxhash.xxh3_64_intdigest(text.encode()) >> 1 for text in own]
    rows = group.allgather(torch.tensor(digests + [0] * (length - len(own)), device="cpu")).tolist()
    first = next(
        index for index, column in enumerate(zip(*rows, strict=True)) if len(set(column)) > 1
    )
    text = own[first] if first < len(own) else "nothing"
    encoded = text.encode()[:TEXT_BYTES].ljust(TEXT_BYTES)
    gathered = group.allgather(torch.frombuffer(bytearray(encoded), dtype=torch.uint8)).tolist()
    texts = [bytes(row).decode(errors="ignore").strip() for row in gathered]
    other = next(rank for rank, row in enumerate(rows) if row[first] != rows[0][first])
    what = f"{names[0]} has {texts[0]} where {names[other]} has {texts[other]}"
    return list(map(tuple, rows)), what


def _listed(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


VALUES_SLACK = 2.0  # times eps, the root of the steps, and the largest element
LARGEST_MIN = 0.01  # a parameter that crosses zero was larger a moment ago
# of the largest element, beside 2 eps: clipping multiplies by a norm that is rounded, too
GRADIENT_SLACK = 1e-5
CHUNK_ELEMENTS = 2 << 20


def differs_by_rounding(group: ProcessGroupWithVotes, parameter: Tensor, steps: int) -> bool:
    """Whether a parameter differs among the members by no more than their hardware rounds, since `steps` ago.

    All call it together, while the gradients of the step are in place. In doubt it is False.

    AdamW and SGD were run on one CPU with and without its vector instructions, with equal gradients, for 1 to 400
    steps, in float32 and bfloat16, at learning rates from 1e-2 to 1e-6. After n steps no element differed by more than

        0.84 * eps * sqrt(n) * the largest element of the parameter

    With gradients that were not averaged, float32 differed by more than 100 times that; less only where updates are
    almost too small to change a parameter. In bfloat16 both are of the same size. But averaged gradients are equal, and
    those that are not averaged differ in the first digit: so the gradients, where there are any, must agree as well.
    """
    values, gradient = local_values(parameter), parameter.grad
    assert values is not None, "there was something to compare"
    have_gradients = group.allgather(torch.tensor([int(gradient is not None)], device="cpu"))
    if (
        not (values.is_floating_point() or values.is_complex())
        or len(set(have_gradients.flatten().tolist())) > 1
    ):
        return False
    spread, largest = _spread(group, values)
    eps = torch.finfo(values.dtype).eps
    is_small = spread <= VALUES_SLACK * eps * math.sqrt(max(1, steps)) * max(largest, LARGEST_MIN)
    own = (
        None
        if gradient is None
        else local_values(gradient.to_dense() if gradient.is_sparse else gradient)
    )
    if own is not None:
        spread, largest = _spread(group, own)
        is_small = (
            is_small and spread <= (2 * torch.finfo(own.dtype).eps + GRADIENT_SLACK) * largest
        )
    return is_small


def _spread(group: ProcessGroupWithVotes, values: Tensor) -> tuple[float, float]:
    """By how much any element differs among the members at most, and the largest magnitude of any.

    Exact, so the same on all members. Infinities and NaN are the largest number.
    """
    values, found = values.detach(), []
    flat = (torch.view_as_real(values.resolve_conj()) if values.is_complex() else values).reshape(
        -1
    )
    for chunk in torch.split(flat, CHUNK_ELEMENTS):
        numbers = torch.nan_to_num(chunk.double(), nan=torch.finfo(torch.float64).max)
        extremes = torch.cat([numbers, -numbers])
        group.allreduce(extremes, ReduceOp.MAX).wait()
        highest, lowest_negated = extremes.chunk(2)
        found.append(torch.stack([(highest + lowest_negated).max(), extremes.max()]))
    spread, largest = torch.stack(found).amax(0).tolist()
    return spread, largest

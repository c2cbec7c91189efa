"""Looks for proof that a job is another experiment than the one that has saved a checkpoint.

Other arguments are needed for that, but prove nothing alone, since job ids and `--workers` change.
The proof is another seed that the user has chosen, or other initial weights from the same seed.
"""

import re
import sys
from collections.abc import Iterator, Sequence

import msgspec
import torch
import xxhash

from everstep.settings.redaction import redacted_words
from everstep.settings.worker_environment import copy_of_environment
from everstep.state.chosen_seed import is_chosen

# The first values of the first parameters are searched among this many of the seed's draws.
PARAMETERS_MAX = 8
VALUES_MIN = 16
VALUES_MAX = 64
DRAWS = 1 << 20
# torch turns this many uniform numbers into normal ones at a time.
NORMAL_BLOCK = 16


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """How a job has begun on rank 0. This is a stored format."""

    # The script's command-line arguments, with secrets removed.
    arguments: tuple[str, ...]
    world_size: int
    seed: int
    # The seed appears in the arguments or the configuration, and is not the job's id.
    is_seed_chosen: bool
    # These are checksums of the parameters that were provably drawn from the seed, by index.
    weights: dict[int, int] = {}

    @classmethod
    def of_this_job(cls, world_size: int) -> Experiment:
        """Call this before a resume replaces the state of torch's generator."""
        words = [it.encode(errors="replace").decode() for it in redacted_words(sys.argv[1:])]
        seed = torch.initial_seed()
        return cls(
            arguments=tuple(words),
            world_size=world_size,
            seed=seed,
            is_seed_chosen=is_chosen(seed, sys.argv, copy_of_environment()),
        )

    def with_weights(self, parameters: Sequence[torch.Tensor]) -> Experiment:
        """Add the initial weights. Call this before they are loaded or trained."""
        return msgspec.structs.replace(self, weights=_drawn_weights(parameters, self.seed))

    def why_other_than(self, saved: Experiment) -> str:
        """Return the proof that these are two experiments, or ""."""
        if self.arguments == saved.arguments:
            return ""
        if self.seed != saved.seed:
            is_proof = self.is_seed_chosen and saved.is_seed_chosen
            return f"its seed was {saved.seed}, and is {self.seed}" if is_proof else ""
        differ = (saved.weights.get(index, it) != it for index, it in self.weights.items())
        if self.world_size == saved.world_size and any(differ):
            return "the same seed has given it other initial weights"
        return ""


def _drawn_weights(parameters: Sequence[torch.Tensor], seed: int) -> dict[int, int]:
    """Return checksums of those parameters whose values are scaled draws from this seed.

    Nothing else shows that the script has neither loaded them, nor built them before it set its
    seed. Weights that were drawn on a GPU, or after many other numbers, are not recognized.
    """
    starts = {
        index: it.flatten()[:VALUES_MAX].cpu()
        for index, it in enumerate(parameters[:PARAMETERS_MAX])
        if it.numel() >= VALUES_MIN and it.dtype is torch.float32 and not it.is_meta
    }
    streams = [(it, _rises_of(it)) for it in _draws_of(seed)] if starts else []
    return {
        index: xxhash.xxh3_64_intdigest(repr(values.tolist()).encode())
        for index, values in starts.items()
        if any(_is_among(values, *stream) for stream in streams)
    }


def _draws_of(seed: int) -> Iterator[torch.Tensor]:
    """Yield the seed's first uniform numbers, and its normal ones for each place of a block."""
    generator = torch.Generator()
    yield torch.rand(
        DRAWS, generator=generator.manual_seed(seed), dtype=torch.float32, device="cpu"
    )
    for skipped in range(NORMAL_BLOCK):
        torch.rand(
            skipped, generator=generator.manual_seed(seed), dtype=torch.float32, device="cpu"
        )
        count = DRAWS // NORMAL_BLOCK
        yield torch.randn(count, generator=generator, dtype=torch.float32, device="cpu")


def _rises_of(values: torch.Tensor) -> bytes:
    """Return a byte for each pair of neighbors, which scaling the values leaves as it is."""
    return (values.diff() > 0).numpy().tobytes()


def _is_among(values: torch.Tensor, draws: torch.Tensor, rises: bytes) -> bool:
    for match in re.finditer(re.escape(_rises_of(values)), rises):
        pair = torch.stack([values, draws[match.start() : match.end() + 1]])
        # This allows for float32's rounding, and for far less than a step of training.
        if torch.corrcoef(pair.double())[0, 1] > 1 - 1e-11:
            return True
    return False

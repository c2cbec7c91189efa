"""Looks for signs that a job is another experiment than the one that has saved a checkpoint.

Only the argument `experiment` settles that. Other command-line arguments show nothing alone, since
job ids and `--workers` change. The signs are another seed that the user has chosen, and frozen
weights that no random number explains, as those of another base model.
"""

import re
import sys

import msgspec
import torch
import xxhash

from everstep.settings.redaction import redacted_words
from everstep.settings.worker_environment import copy_of_environment
from everstep.state.chosen_seed import is_chosen
from everstep.state.inspection.parameter_bytes import plain_tensors, spaced_samples_of
from everstep.state.layout import as_bytes
from everstep.state.objects import Objects
from everstep.torch_private.modules import without_wrappers

# About this many of the frozen parameters are sampled.
PARAMETERS = 32

# This matches an option with its value, such as `--lr 0.1`, or any other word.
_ARGUMENT = re.compile(r"--?[A-Za-z][^\0=]*\0(?!--?[A-Za-z])[^\0]*|[^\0]+")


class Experiment(msgspec.Struct, frozen=True, kw_only=True):
    """How a job has begun on rank 0. This is a stored format."""

    # The script's command-line arguments, with secrets removed.
    arguments: tuple[str, ...]
    world_size: int
    seed: int
    # The seed appears in the arguments or the configuration, and is not the job's id.
    is_seed_chosen: bool
    # Releases before 0.11 have recorded none of the following. This is the argument `experiment`.
    name: str = ""
    # These are checksums of torch's generator after the script's setup, and of frozen parameters.
    generator: int = 0
    frozen: dict[str, int] = {}

    @classmethod
    def of_this_job(cls, world_size: int, name: str) -> Experiment:
        """Call this before a resume replaces the state of torch's generator."""
        words = [it.encode(errors="replace").decode() for it in redacted_words(sys.argv[1:])]
        seed = torch.initial_seed()
        return cls(
            arguments=tuple(words),
            world_size=world_size,
            seed=seed,
            is_seed_chosen=is_chosen(seed, sys.argv, copy_of_environment()),
            name=name.encode(errors="replace").decode(),
            generator=_checksum([torch.get_rng_state()]),
        )

    def with_weights(self, objects: Objects) -> Experiment:
        """Add the frozen weights. Call this before they are loaded."""
        parameters = [
            (f"{owner}.{without_wrappers(path)}", it)
            for owner, module in objects.modules.items()
            for path, it in module.named_parameters()
            if plain_tensors(it)
        ]
        frozen = [(name, it) for name, it in parameters if not it.requires_grad]
        sampled = frozen[:: len(frozen) // PARAMETERS + 1]
        shapes = {it.shape for _, it in sampled}
        # An EMA begins as a copy of trained weights, which the script may draw before it seeds.
        trained = (it for _, it in parameters if it.requires_grad and it.shape in shapes)
        copied = {_checksum(spaced_samples_of(it)) for it in trained}
        checksums = {
            name: checksum
            for name, it in sampled
            if (checksum := _checksum(spaced_samples_of(it))) not in copied
        }
        return msgspec.structs.replace(self, frozen=checksums)

    def why_other_than(self, saved: Experiment) -> str:
        """Say why these are two experiments, or return ""."""
        if self.name and saved.name:
            is_same = self.name == saved.name
            return "" if is_same else f"its name was {saved.name!r}, and is {self.name!r}"
        if self.seed != saved.seed and self.is_seed_chosen and saved.is_seed_chosen:
            return f"its seed was {saved.seed}, and is {self.seed}"
        is_drawn_alike = (self.generator, self.world_size) == (saved.generator, saved.world_size)
        if is_drawn_alike and self.arguments != saved.arguments:
            common = sorted(self.frozen.keys() & saved.frozen.keys())
            differing = [it for it in common if self.frozen[it] != saved.frozen[it]]
            # A few may be drawn before the seed is set, as PEFT's frozen copy of a new head is.
            if differing and 2 * len(differing) >= len(common):
                return f"the arguments differ, and so does the frozen parameter {differing[0]}"
        return ""

    def is_next_trial(self, saved: Experiment) -> bool:
        """Return whether a job with another learning rate differs in more than that argument."""
        if self.name and saved.name:
            return False
        own, other = ({*_ARGUMENT.findall("\0".join(it.arguments))} for it in (self, saved))
        return max(len(own - other), len(other - own)) > 1


def _checksum(tensors: list[torch.Tensor]) -> int:
    return xxhash.xxh3_64_intdigest(
        b"".join(as_bytes(it).cpu().numpy().tobytes() for it in tensors)
    )

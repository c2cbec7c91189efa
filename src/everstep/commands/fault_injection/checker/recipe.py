"""Loads the file of `everstep campaign --replay`, which has the user's training in plain PyTorch.

The file defines a class `Plain`, with `step(batches)`, `validate()` and the attribute `optimizer`.
docs/internals/fault-injection.md shows an example.
"""

import dataclasses
import runpy
import sys
from pathlib import Path
from typing import Any


@dataclasses.dataclass(frozen=True)
class Recipe:
    """A file with a class `Plain`, and the script's arguments."""

    file: Path
    arguments: tuple[str, ...]

    def make(self) -> Any:
        """Run the file, and return an instance of its class `Plain`."""
        import torch

        # Several processes train side by side, each with its own `Plain` and on one core.
        torch.set_num_threads(1)
        sys.path.insert(0, str(self.file.parent))
        return runpy.run_path(str(self.file))["Plain"](list(self.arguments))

    def try_out(self) -> None:
        """Use each part of `Plain` that the checker needs, so that a mistake in it raises now."""
        plain = self.make()
        plain.step([[0, 1]])  # one batch, of the samples 0 and 1
        float(plain.validate())
        len(plain.optimizer.param_groups)

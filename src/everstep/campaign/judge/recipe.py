"""The user's training in plain PyTorch. docs/campaign.md shows such a file."""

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
        """Use all that the judge will use, and raise whatever that raises."""
        plain = self.make()
        plain.step([[0, 1]])
        float(plain.validate())
        len(plain.optimizer.param_groups)

"""Finds torchft itself. It has no wheel for our Python, and so is in an environment of its own."""

import pytest

from tests.support.kit.agents import ROOT

PYTHON = ROOT / ".venv-torchft" / "bin" / "python"


def torchfts_folder():
    """Return the folder of the package, or skip the test."""
    folder = next(ROOT.glob(".venv-torchft/lib/*/site-packages/torchft"), None)
    return folder or pytest.skip("torchft is not installed: `make test-extra` installs it")

"""record.py finds the programs in today's manual, so that the next release can be recorded."""

import importlib
from pathlib import Path

import pytest

from tests.releases import recorded


def test_the_snippets_of_todays_manual_are_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(recorded.HERE)
    record = importlib.import_module("record")
    record.write_programs(recorded.HERE.parents[1], tmp_path / "programs")
    pages = {file.name.rpartition("-")[0] for file in (tmp_path / "programs").iterdir()}
    assert pages >= {"loops", "samplers", "checkpointer", "from-torchft", "example"}

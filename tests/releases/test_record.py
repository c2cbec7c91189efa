"""What the releases have stored is never edited, and record.py can record the next release."""

import hashlib
import importlib
import re
from pathlib import Path

import pytest

from tests.releases import recorded
from tests.releases.memory_directories import OWN_PATHS

DIGESTS = {
    "0.1.0": "c951abd6bda2c20f",
    "0.2.0": "aa5e353d1be6551b",
    "0.3.0": "240cadbb54015d86",
    "0.4.0": "c7bb2950926959b6",
    "0.5.0": "cccd4a7be2401949",
    "0.6.0": "1559f958a50f474c",
    "0.7.0": "d754b5c4f6f2dbc0",
    "0.8.0": "68049e9276c93b9b",
    "0.9.0": "0de7fb6432e472dd",
    "0.10.0": "f8c5d3b355fd9f85",
}


def test_the_snippets_of_todays_manual_are_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(recorded.HERE)
    record = importlib.import_module("record")
    record.write_programs(recorded.HERE.parents[1], tmp_path / "programs")
    pages = {file.name.rpartition("-")[0] for file in (tmp_path / "programs").iterdir()}
    assert pages >= {"loops", "samplers", "checkpointer", "from-torchft", "example"}


@pytest.mark.parametrize("release", recorded.RELEASES)
def test_what_a_release_has_stored_is_as_it_was_written(release: str) -> None:
    files = [file for file in (recorded.HERE / release).rglob("*") if file.is_file()]
    files += recorded.HERE.glob(f"*/{release}.*")
    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(file.relative_to(recorded.HERE).as_posix().encode() + file.read_bytes())
        assert not re.search(OWN_PATHS, file.read_bytes()), file
    assert digest.hexdigest()[:16] == DIGESTS[release]

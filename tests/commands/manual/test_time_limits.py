"""docs/internals/time-limits.md lists every timeout in the source, and what it scales with."""

import re

from tests.support.kit.agents import ROOT

SOURCE = ROOT / "src/everstep"
# This matches a constant, a field or a default of a second or more.
LIMIT = re.compile(r"^(_?[A-Z_]+_S| +\w+_s: float( \| None)?) = [1-9](?!\d*e-)", re.MULTILINE)


def test_every_file_with_a_limit_in_seconds_is_on_the_page():
    page = (ROOT / "docs/internals/time-limits.md").read_text()
    listed = tuple(re.findall(r"`([\w/]+(?:/|\.py))`", page))
    files = [
        str(it.relative_to(SOURCE)) for it in SOURCE.rglob("*.py") if LIMIT.search(it.read_text())
    ]
    assert files
    assert [file for file in files if not file.startswith(listed)] == []

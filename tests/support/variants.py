"""Divides the cases of a test between `make test` and the release check."""

from collections.abc import Iterable

import pytest


def with_quick(cases: Iterable[object], *quick: object) -> list[object]:
    """Return `cases` for `parametrize`, with the mark `soak(release=True)` on all but `quick`."""
    cases = list(cases)
    assert all(it in cases for it in quick), f"not all of {quick} are among the cases"
    mark = pytest.mark.soak(release=True)
    return [it if it in quick else pytest.param(it, marks=mark) for it in cases]

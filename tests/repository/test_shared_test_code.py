"""Code that several tests share is in a module named by its subject, and never in a test file."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# Unlike a syntax tree, the text also shows the imports of inline scripts, and names after `-m`.
TEST_MODULE = re.compile(
    r"""
    \btests(\.\w+)*\.test_\w+
    | \b(from|import)\ (\.[\w.]*)?\btest_\w+(?=\ import|\ as|$)
    | \bfrom\ (tests|\.)[\w.]*\ import\ (\([\w\s,]*|[\w\ ,]*)\btest_\w+
    """,
    re.VERBOSE | re.MULTILINE,
)


def test_no_file_imports_from_a_test_file():
    paths = {*ROOT.glob("tests/**/*.py"), *ROOT.glob("bench/**/*.py")} - {Path(__file__)}
    found = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in sorted(paths)
        for match in TEST_MODULE.finditer(path.read_text(encoding="utf-8"))
    ]
    assert not found, "move the shared code to a module named by its subject:\n" + "\n".join(found)


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ("from tests.link.test_node import join", True),
        ("from tests.link import parties, test_node as node", True),
        ("from tests.link import (\n    parties,\n    test_node,\n)", True),
        ("from .test_node import join", True),
        ("import test_node", True),
        ('spawn(["-m", "tests.link.test_node"])', True),
        ("from aiohttp.test_utils import make_mocked_request", False),
        ("from tests.link import parties\ndef test_node(): ...", False),
    ],
)
def test_each_form_of_import_is_recognized(text, is_refused):
    assert bool(TEST_MODULE.search(text)) == is_refused

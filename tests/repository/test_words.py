"""Messages use the field's words. docs/ARCHITECTURE.md maps the code's own words to them."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from everstep import cli

SOURCE = Path(__file__).parents[2] / "src" / "everstep"

# Each phrase has the word to write instead. "limit", "start" and "page" have proper uses too.
INSTEAD = {
    r"(runs?|ran|running) along": "catch up",
    r"(keeps?|kept|stands?|stood) still": "pause, or make no progress",
    r"(steps?|stepped) aside": "drop out",
    r"(gives?|gave|given) (it )?up": "stop restarting, time out, or discard",
    r"starts in a row": "attempts",
    r"digests?": "checksum",
    r"(sub)?folders?": "directory",
    r"pass(es|ed)? over": "skip",
    r"(go|goes|gone) on|went on(?! after)": "resume (from a checkpoint), or continue",
    r"rival|two states": "split brain",
    r"web page": "dashboard",
}
# Programs read these: the `event` of a line in the JSON log, and a key in a store.
NAMES = {
    "folder found",
    "group given up",
    "round goes on, its nodes are back",
    "stepped aside",
    "two states",
}
# An option, a placeholder or an argument keeps its name: --folder, {folder}, `folder`, folder=.
PRIVATE = re.compile(rf"(?<![-\w`{{])({'|'.join(INSTEAD)})(?![-\w=])", re.IGNORECASE)


def messages(source: str) -> Iterator[tuple[int, str]]:
    """Yield each string of several words that is no docstring, with its line."""
    docstrings = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr):
            docstrings.add(node.value)
        elif isinstance(node, ast.Constant) and node not in docstrings:
            text = node.value
            if isinstance(text, str) and " " in text and text not in NAMES:
                yield node.lineno, text


def advice(text: str) -> list[str]:
    return [
        f"{found[0]!r}: write {word}"
        for found in PRIVATE.finditer(text)
        for phrase, word in INSTEAD.items()
        if re.fullmatch(phrase, found[0], re.IGNORECASE)
    ]


def test_no_message_has_a_private_phrase() -> None:
    found = [
        f"{path.relative_to(SOURCE)}:{line}: {said}"
        for path in sorted(SOURCE.rglob("*.py"))
        for line, text in messages(path.read_text(encoding="utf-8"))
        for said in advice(text)
    ]
    assert not found, "\n".join(found)


def test_no_command_is_described_with_a_private_phrase() -> None:
    for name, (command, _) in cli.COMMANDS.items():
        assert not advice(command.__doc__), name


def test_a_phrase_is_found_in_a_formatted_string_that_is_split_over_lines() -> None:
    source = '"""A folder."""\nsay(f"{folder} is passed "\n"over: give --folder")'
    assert [advice(text) for _, text in messages(source)] == [["'passed over': write skip"]]

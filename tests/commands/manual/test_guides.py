"""The tutorial and every guide run as they are written."""

from pathlib import Path

import pytest

from tests.commands.manual import guide
from tests.commands.manual.reader import ROOT, Reader
from tests.support.namespaces import why_not

# `make test` runs the tutorial. The other pages are soak tests, or extra tests if they say so.
TUTORIAL = "docs/getting-started/tutorial.md"
# The page on troubleshooting lists symptoms, and has no procedure to follow.
GUIDES = sorted(
    page.relative_to(ROOT).as_posix()
    for directory in ("guides", "integrations")
    for page in ROOT.glob(f"docs/{directory}/*.md")
    if page.stem != "troubleshooting"
)
PAGES = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/README.md")]


def pages_with_commands():
    for page in sorted(PAGES):
        name = page.relative_to(ROOT).as_posix()
        verbs = {step.verb for step in guide.steps_of(page)}
        soak = pytest.mark.soak(release=name == "docs/guides/port.md")
        mark = pytest.mark.extra if "needs" in verbs else soak
        if "run" in verbs:
            yield pytest.param(page, id=name, marks=[] if name == TUTORIAL else [mark])


@pytest.mark.parametrize("page", list(pages_with_commands()))
def test_a_page_runs_as_it_is_written(page, tmp_path_factory):
    if guide.nodes_of(guide.steps_of(page)) and (reason := why_not()):
        pytest.skip(reason)
    reader = Reader(page, tmp_path_factory.mktemp("guide"))
    try:
        reader.follow()
    finally:
        print(reader.transcript())


@pytest.mark.parametrize("name", GUIDES)
def test_a_guide_has_commands_that_run_or_names_a_test_that_reads_it(name):
    steps = guide.steps_of(ROOT / name)
    tests = [ROOT / step.argument for step in steps if step.verb == "tested-by"]
    assert tests or any(step.verb == "run" for step in steps)
    for test in tests:
        assert name in test.read_text()


def follow(text: str, directory: Path) -> None:
    page = directory / "page.md"
    page.write_text(text)
    Reader(page, directory).follow()


TWO_TERMINALS = """
<!-- file: serve.sh -->
```sh
echo "ready after 1.5 s on $(hostname), in $PWD"
echo "got $(cat pipe)"
```
<!-- patch: serve.sh -->
```diff
 echo "got $(cat pipe)"
+exit $CODE
```
<!-- run: background=server -->
```console
$ export CODE=3
$ mkfifo pipe
$ sh serve.sh
ready after 20 ms on gpu01, in /home/you
```
```console
$ echo hello > pipe
```
<!-- output: server -->
```text
got hello
```
<!-- exits: server 3 -->
"""


def test_numbers_hosts_and_paths_may_differ_from_the_page(tmp_path):
    follow(TWO_TERMINALS, tmp_path)
    assert (tmp_path / "terminal-1.log").read_text().endswith("got hello\n")


@pytest.mark.parametrize(
    ("right", "wrong", "complaint"),
    [
        ("got hello", "got bye", "did not print:\ngot bye"),
        pytest.param(
            "got hello", "ready after", "did not print", marks=pytest.mark.soak(release=True)
        ),
        ("server 3", "server 0", "exited with 3"),
        pytest.param(
            "$ echo hello > pipe", "$ false", "exited with 1", marks=pytest.mark.soak(release=True)
        ),
        ("exits:", "exist:", "what is exist"),
    ],
)
def test_a_page_that_is_wrong_fails(right, wrong, complaint, tmp_path):
    with pytest.raises(AssertionError, match=complaint):
        follow(TWO_TERMINALS.replace(right, wrong), tmp_path)

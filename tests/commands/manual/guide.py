"""Reads a guide of the manual as a list of steps. `reader.py` follows them.

Each ```console block runs. A line that begins with `$ ` is a command, and the lines below it must
appear in its output, in any order. Numbers, host names such as `gpu01`, absolute paths and URLs
may differ, `...` stands for any text, and a shown line may be a part of the real one. `export` and
`cd` last until the end of the page. The directory is empty but for a link to `examples`.

All else is said in HTML comments of one line each. These stand above a block:

    <!-- file: train.py -->         Write the block to this file.
    <!-- patch: train.py -->        Apply the ```diff block. A line `...` separates its hunks.
    <!-- run: background=job -->    The last command keeps running, under the name `job`. The next
                                    step begins when the shown output has appeared.
    <!-- run: on=node0,node1 -->    Run on these emulated nodes, which share the directory. The
                                    shown output is the first node's. With `background=job` the
                                    names are `job@node0` and `job@node1`, and `job` means both.
    <!-- run: exit=92 -->           The last command exits with this code, and not with 0.
    <!-- run: poll -->              Repeat each command until it prints the shown output.
    <!-- output: job -->            Wait until `job` prints these lines, after those shown so far.
    <!-- skip: REASON -->           Do not run this block.

These stand alone:

    <!-- wait: job "step 30 " -->   Wait until `job` prints exactly this, after what was shown.
    <!-- ctrl-c: job -->            Press Ctrl-C in that terminal.
    <!-- exits: job 0 -->           Wait for its end, with this exit code.
    <!-- power-off: node1 -->       The node vanishes. The next command on it switches it on.
    <!-- hidden: COMMAND -->        Run a command that the page does not show.
    <!-- token: FILE -->            Make a job token, with the command that security.md shows.
    <!-- replace: "OLD" "NEW" -->   Replace a text in all later files and commands.
    <!-- needs: extra -->           The page needs more than Python, such as a trainer.
    <!-- tested-by: tests/FILE -->  That file tests the page, which then needs no ```console block.
"""

import re
import shlex
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

# This matches a comment, or a fenced block with any indentation.
PART = re.compile(
    r"^ *<!-- (?P<verb>[\w-]+): (?P<argument>[^\n]*?) -->$"
    r"|^(?P<indent> *)```(?P<language>\w*)[^\n]*\n(?P<block>.*?)^(?P=indent)```$",
    re.MULTILINE | re.DOTALL,
)
ABOVE_A_BLOCK = ("file", "patch", "run", "output", "skip")
RUN_OPTIONS = {"background", "on", "exit", "poll"}

NUMBER = r"-?\d+(?:[.,]\d+)*(?:e[-+]?\d+)?"
QUANTITY = NUMBER + r"(?: ?(?:[µum]?s|min|[kKMG]?i?B)\b)?"
# Each pair is a part of a shown line that differs between runs, and what may stand in its place.
VARYING = (
    (r"\s*\.\.\.\s*", r".*"),
    (r"\w+://\S+|(?<![\w.])/[\w./-]+", r"\S+"),
    (r"\b(?:gpu|node|host)\d+\b", r"\S+"),
    (r"\b(?=\d*[a-f])[0-9a-f]{8,}\b", r"[0-9a-f]+"),
    (QUANTITY, r"\s*" + QUANTITY),
    (r"\s+", r"\s*"),
)


@dataclass
class Command:
    text: str
    shown: list[str] = field(default_factory=list)


@dataclass
class Step:
    line: int
    verb: str
    argument: str
    block: str | None = None

    @property
    def options(self) -> dict[str, str]:
        """The options of a `run` step."""
        pairs = (word.partition("=") for word in shlex.split(self.argument))
        options = {name: value for name, _, value in pairs}
        assert set(options) <= RUN_OPTIONS, f"line {self.line}: `run` takes {RUN_OPTIONS}"
        return options

    @property
    def commands(self) -> list[Command]:
        commands: list[Command] = []
        for line in (self.block or "").splitlines():
            if line.startswith("$ "):
                commands.append(Command(line.removeprefix("$ ")))
            elif not commands:
                raise AssertionError(f"line {self.line}: a console block begins with `$ `")
            elif commands[-1].text.endswith("\\"):
                commands[-1].text += f"\n{line}"
            else:
                commands[-1].shown.append(line)
        return commands


def steps_of(page: Path) -> list[Step]:
    text = page.read_text(encoding="utf-8")
    steps: list[Step] = []
    for part in PART.finditer(text):
        line = text.count("\n", 0, part.start()) + 1
        if part["verb"]:
            steps.append(Step(line, part["verb"], part["argument"]))
        elif steps and _lacks_its_block(steps[-1]):
            steps[-1].block = textwrap.dedent(part["block"])
        elif part["language"] == "console":
            steps.append(Step(line, "run", "", textwrap.dedent(part["block"])))
    for step in steps:
        assert not _lacks_its_block(step), f"{page.name}:{step.line}: a block must follow"
    return steps


def _lacks_its_block(step: Step) -> bool:
    return step.verb in ABOVE_A_BLOCK and step.block is None


def nodes_of(steps: list[Step]) -> list[str]:
    lists = [step.options.get("on", "") for step in steps if step.verb == "run"]
    return sorted({node for nodes in lists for node in nodes.split(",") if node})


def pattern_of(shown: str) -> re.Pattern[str]:
    """Return the pattern of the real lines that a shown line stands for."""

    def translate(match: re.Match[str]) -> str:
        return VARYING[match.lastindex - 1][1] if match.lastindex else re.escape(match[0])

    parts = "|".join(f"({varying})" for varying, _ in VARYING)
    return re.compile(re.sub(f"{parts}|.", translate, shown.strip()))


def patched(text: str, diff: str) -> str:
    for hunk in re.split(r"^(?: *\.\.\.|@@.*)\n", diff, flags=re.MULTILINE):
        lines = hunk.splitlines()
        old = "".join(f"{line[1:]}\n" for line in lines if not line.startswith("+"))
        new = "".join(f"{line[1:]}\n" for line in lines if not line.startswith("-"))
        assert not lines or text.count(old) == 1, f"the file must have these lines once:\n{old}"
        text = text.replace(old, new)
    return text

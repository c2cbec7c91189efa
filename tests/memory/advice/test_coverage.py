"""Each message of in-memory checkpoints that gives an instruction has a row in remedies.py."""

import ast
import re

from tests.memory.advice.exits import ALL_EXITS, FINAL_ERRORS, LISTED
from tests.memory.advice.remedies import REMEDIES
from tests.support.kit.agents import ROOT

SOURCES = (
    "memory/**/*.py",
    "core/memory/*.py",
    "state/found/*.py",
    "state/contents/*.py",
    "state/objects.py",
    "state/random_state.py",
    "integrations/memory/*.py",
    "integrations/*/memory*.py",
)
# An instruction is a sentence or a clause that begins with one of these verbs.
VERBS = (
    "Add|Advance|Call|Catch|Change|Compute|Count|Create|Define|Derive|Do not|Enter|Get|Give|Keep|Load"
    "|Lower|Make|Move|Name|Open|Pass|Put|Raise|Read|Remove|Rename|Repair|Replace|Seed|Set|Train|Turn"
    "|Undo|Use|Wrap|Write"
)
INSTRUCTION = re.compile(rf"(^|\. )({VERBS}) |(, or |\b(If|To|For) [^.]*, )({VERBS.lower()}) ")
# A row belongs to the messages that have a piece of its pattern, of at least this length.
PIECE_MIN = 18

# The messages with these words have no row.
WITHOUT_ROW = {
    "The remedy changes the command, the directory or the machine, and not the script.": (
        "Pass the same arguments",
        "Restore these files from a backup",
        "Give the job more memory",
        "or move this one away",
        "Set TORCH_NCCL_ASYNC_ERROR_HANDLING",
        "Pass the folder of another checkpoint",
        "to the export, or",
        "Pass --max-restarts",
        "Start the script with `everstep run`",
        "Pass a URL",
        "Pass the bucket's URL",
        "it has another experiment",
        "Use the release of Everstep",
    ),
    "The remedy only corrects an argument, undoes an edit, or does without a feature.": (
        "Remove the call",
        "Train without that",
        "Remove it from one",
        "max_skips cannot be used",
        "Write it as the script does",
        "Name {} itself",
        "Undo the change to the script",
        "Upgrade Everstep",
    ),
    "The remedy is meant to train on other data. tests/memory/skipping/ tests the skips.": (
        "repair the sample in place",
        "raise max_skips",
        "Lower the learning rate",
    ),
    "tests/integrations/other_trainers/ follows it.": ("Pass that {kind} among the objects",),
    "tests/memory/found/test_jobs.py follows it.": (
        "the learning rate follows the time in",
        "the learning rate follows the clock",
        "To let one begin anew in each job",
    ),
    "tests/memory/test_own_steps.py follows it.": ("Call memory.step() after each update",),
    "tests/memory/test_same_start.py follows it.": ("seed their generator",),
    "Only a checkpoint of release 0.8 leads to the message.": (
        "To change one, set it after memory.restore()",
        "as with setdefault()",
    ),
    "The remedy takes several jobs, and has no test.": ("Change the batch size after an epoch",),
}


def texts_in(path):
    """Yield the text of each string, except for docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    skipped = {it.value for it in nodes if isinstance(it, ast.Expr)}
    skipped |= {part for it in nodes if isinstance(it, ast.JoinedStr) for part in it.values}
    for node in (it for it in nodes if it not in skipped):
        if isinstance(node, ast.JoinedStr):
            parts = (it.value if isinstance(it, ast.Constant) else "{}" for it in node.values)
            yield "".join(parts)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def pieces_of(pattern):
    """Return the literal pieces of a regular expression."""
    without_groups = re.sub(r"(?<!\\)[()]", "", pattern)
    pieces = (it.replace("\\", "").strip() for it in re.split(r"\.\*\??|\\w\+", without_groups))
    return [it for it in pieces if len(it) >= PIECE_MIN]


def test_each_instruction_has_a_row_or_a_reason_why_not():
    paths = sorted(path for it in SOURCES for path in (ROOT / "src/everstep").glob(it))
    messages = [text for path in paths for text in texts_in(path) if INSTRUCTION.search(text)]
    exempt = [it for words in WITHOUT_ROW.values() for it in words]
    known = exempt + [it for remedy in REMEDIES.values() for it in pieces_of(remedy.message)]

    untested = [text for text in messages if not any(it in text for it in known)]
    assert not untested, "add a row to remedies.py, or a reason to WITHOUT_ROW"
    assert not [it for it in exempt if not any(it in text for text in messages)]


def test_the_manuals_exits_name_existing_rows_and_each_file_that_ends_a_job():
    assert LISTED - set(REMEDIES) == set()
    package = ROOT / "src/everstep"
    ends_job = re.compile(rf"(?<!class )\b({'|'.join(FINAL_ERRORS)})\(")
    # core/ raises none of these, and has a message that is named Diverged.
    paths = set(package.rglob("*.py")) - set(package.glob("core/**/*.py"))
    files = {path for path in paths if ends_job.search(path.read_text())}
    assert files == {package / name for it in ALL_EXITS for name in it.raised_in.split()}

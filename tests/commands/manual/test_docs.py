"""The documents are true: generated tables are fresh, snippets run, commands exist, links lead somewhere."""

import ast
import json
import os
import re
from pathlib import Path

import pytest

from everstep.commands.manual import pages
from everstep.settings.rendezvous_conf import KIND_BY_KEY
from tests.commands.manual.snippets import ROOT, RUN_SNIPPETS, WITHOUT_A_COMPILER, fences
from tests.support.processes import Spawner

DOCS = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "SECURITY.md",
    ROOT / "bench/README.md",
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").rglob("README.md")),
]
IDS = [path.relative_to(ROOT).as_posix() for path in DOCS]
# Their Python blocks run, each after the first block of the first page.
PAGES_THAT_RUN = (
    "reference/loops",
    "reference/samplers",
    "reference/checkpointer",
    "migrate/from-torchft",
)
STEPS = 20
MODES = [ROOT / "src/everstep" / it for it in ("launcher", "memory", "replica_groups")]
CORE = [ROOT / "src/everstep/core", *(ROOT / "src/everstep/core").glob("**/")]


# ---- text


@pytest.mark.parametrize("path", DOCS, ids=IDS)
def test_links_between_documents_lead_somewhere(path: Path) -> None:
    text = re.sub(r"```.*?```", "", path.read_text(encoding="utf-8"), flags=re.DOTALL)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if target.startswith(("http://", "https://")):
            continue
        file, _, anchor = target.partition("#")
        other = (path.parent / file).resolve() if file else path
        assert other.exists(), f"{path.name} links to {target}, which is not there"
        if anchor:
            assert anchor in _anchors(other), (
                f"{path.name} links to {target}, a heading that is not there"
            )


@pytest.mark.parametrize("path", DOCS, ids=IDS)
def test_files_and_names_of_the_source_that_a_document_mentions_exist(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    # The reader's own script is train.py, or a file that the page tells them to save.
    readers_own = {"train.py", *re.findall(r"<!-- file: (\S+) -->", text)}
    for name in set(re.findall(r"`((?:[\w-]+/)*[\w-]+\.py)(?:`|: )", text)) - readers_own:
        places = [ROOT, path.parent, ROOT / "src/everstep", ROOT / "src", *CORE, *MODES]
        places += path.parent.glob("*/") if path.parent.name == "bench" else []
        assert any((place / name).is_file() for place in places), f"{path.name} mentions {name}"
    for name, function in re.findall(r"`([\w/]+\.py): (\w+)`", text):
        file = next(
            place / name for place in [*CORE, ROOT / "src/everstep"] if (place / name).is_file()
        )
        assert f"def {function}(" in file.read_text(encoding="utf-8"), (
            f"{path.name} mentions {function} of {name}"
        )


def test_the_command_line_page_lists_every_variable_and_every_key_of_the_rendezvous() -> None:
    of_ours = r'"((?:EVERSTEP|REPLICA|NUM|MASTER)_[A-Z_]*[A-Z]|RANK|WORLD_SIZE)"'
    source = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "src").rglob("*.py"))
    names = {*re.findall(of_ours, source), *KIND_BY_KEY}
    assert {"EVERSTEP_LIGHTHOUSE", "REPLICA_GROUP_ID", "WORLD_SIZE", "join_timeout"} <= names
    page = (ROOT / "docs/reference/command-line.md").read_text(encoding="utf-8")
    assert {name for name in names if f"`{name}`" not in page} == set()


def test_every_page_is_in_the_index_and_in_the_sites_menu() -> None:
    files = {name.removeprefix("docs/") for name in IDS if name.startswith("docs/")}
    index = (ROOT / "docs/index.md").read_text(encoding="utf-8")
    assert set(re.findall(r"\]\(([\w/-]+\.md)\)", index)) == files - {"index.md"}
    assert set(re.findall(r"docs/([\w/-]+\.md)", (ROOT / "mkdocs.yml").read_text())) == files


def test_every_topic_of_everstep_help_that_is_named_anywhere_exists() -> None:
    for file in [*(ROOT / "src").rglob("*.py"), *DOCS]:
        text = file.read_text(encoding="utf-8")
        for topic in re.findall(r"`everstep help ([a-z][\w /#.-]*)`", text):
            assert pages.look_up(topic, 80)


def test_every_page_that_a_script_names_exists() -> None:
    for folder in ("examples", "bench", "src"):
        for file in (ROOT / folder).rglob("*.py"):
            for page in re.findall(r"docs/[\w/-]+\.md", file.read_text(encoding="utf-8")):
                assert (ROOT / page).is_file(), f"{file.name} names {page}"


def test_every_make_target_of_the_readme_exists() -> None:
    targets = set(re.findall(r"^(\w+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE))
    mentioned = {
        name
        for path in DOCS
        for name in re.findall(r"(?:`|\n)make (\w+)(?:`|  )", path.read_text(encoding="utf-8"))
    }
    assert {"demo", "test"} <= mentioned <= targets


def test_the_tutorial_and_the_first_examples_show_the_readmes_way() -> None:
    (tutorial,) = fences(ROOT / "docs/getting-started/tutorial.md", "python")
    scripts = (tutorial.text, (ROOT / "examples/ddp/replica_groups.py").read_text())
    for shown, script in zip(fences(ROOT / "README.md", "python"), scripts, strict=True):
        calls = set(re.findall(r"\b(?:es|manager|memory|sampler)\.\w+\(", shown.text))
        assert all(call in script for call in calls)
    for name in ("docs/guides/port.md", "examples/README.md"):
        assert set(re.findall(r"everstep run (--[\w-]+)", (ROOT / name).read_text())) == {
            "--replica-groups"
        }


# ---- generated tables


def test_the_generated_tables_are_what_the_code_says(spawn: Spawner) -> None:
    check = spawn([str(ROOT / "docs/generate.py"), "--check"])
    assert check.wait() == 0, check.output()


# ---- snippets

# integrations/test_streams.py has their like
ELSEWHERE = r"(from|import) (webdataset|datasets|streaming)"


def test_every_snippet_runs_and_the_example_trains_alone(spawn: Spawner) -> None:
    """One process runs them all, one after another."""
    runner = spawn(
        ["-c", RUN_SNIPPETS], env={"EVERSTEP_LIGHTHOUSE": None, "TORCH_CPP_LOG_LEVEL": "ERROR"}
    )
    example = ROOT / "examples/train_ddp.py"
    run_example = (
        f"import runpy, sys\nsys.argv[1:] = ['--steps', '{STEPS}']\n"
        f"runpy.run_path('{example}', run_name='__main__')"
    )
    programs = {example.name: run_example}
    frame = fences(ROOT / "docs/reference/loops.md", "python")[0].text
    for name in PAGES_THAT_RUN:
        path = ROOT / f"docs/{name}.md"
        programs |= {
            f"{path.name}:{snippet.line}": frame + snippet.text.replace(*WITHOUT_A_COMPILER)
            for snippet in fences(path, "python")
            if not re.search(ELSEWHERE, snippet.text)
        }
    assert len(programs) > 15
    for name, program in programs.items():
        runner.send(json.dumps([name, program]))
        answered, result = json.loads(runner.expect_line(f'["{name}"'))
        assert (answered, result) == (name, "ok"), result
    assert runner.process.stdin is not None
    runner.process.stdin.close()
    assert runner.wait() == 0


@pytest.mark.parametrize("path", DOCS, ids=IDS)
def test_every_python_block_parses(path: Path) -> None:
    for fence in fences(path, "python"):
        ast.parse(fence.text)


def test_every_test_that_a_document_names_exists_and_soaks_where_it_says_so() -> None:
    written: dict[str, bool] = {}
    for path in (ROOT / "tests").rglob("test_*.py"):
        text = path.read_text(encoding="utf-8")
        is_soak = re.search(r"^pytestmark = .*soak", text, flags=re.MULTILINE) is not None
        for marks, name in re.findall(
            r"((?:^@.*\n(?:^[ )\]].*\n)*)*)^def (test_\w+)\(", text, flags=re.MULTILINE
        ):
            written[name] = is_soak or bool(
                re.search(r"^@pytest\.mark\.soak", marks, flags=re.MULTILINE)
            )
    named = 0
    for path in DOCS:
        for name, soak in re.findall(r"`(test_\w+)`( \(soak\))?", path.read_text(encoding="utf-8")):
            assert name in written, f"{path.name} names {name}"
            assert path.name != "testing.md" or bool(soak) == written[name], (
                f"{path.name}: is {name} a soak test?"
            )
            named += 1
    assert named > 40


# ---- commands


def test_every_shell_command_is_one_that_this_file_knows() -> None:
    """A command that is new in a document gets a test, or a line here that says who runs it."""
    known = (
        r"make \w+",  # the Makefile's targets: checked above; `test` and `lint` are what runs this
        r"pip install \.(\[uvloop\])?",  # the wheel is built by test_packaging
        r"\.venv/bin/python bench/replica_groups/timeline\.py",  # test_bench
        r"everstep demo( --mode memory)?( --json)?",  # tests of the demo
        r"everstep campaign .*train\.py .*",  # fault_injection/test_campaigns
        r"everstep lighthouse( --[\w-]+ \S+)*",  # the flags: below
        r"everstep run .*train\.py( --lr \S+| \S+=\S+)*",  # launcher/test_launcher_documents
        r"everstep run .*examples/train\.py --(epochs|steps) \d+",  # launcher/test_training
        # the title: launcher/test_script
        r"kill -9 \$\(pgrep -n -f -- '-u examples/train_ddp\.py'\)",
        r"export( [A-Z_]+=\S+)+",  # test_examples, and the next
        r"REPLICA_GROUP_ID=\d (python|torchrun --standalone --nproc-per-node 1) examples/train_ddp\.py --steps \d+",
        r"everstep status( --(lighthouse|job) \S+)?",  # lighthouse/test_command
        r"everstep nodes exclude \w+",  # launcher/workers/test_straggler_watch
        r"everstep rollback \d+( --[\w-]+ \S+)*",  # train/checkpoints/test_rollback
        # lighthouse/test_events
        r'curl -N "localhost:29520/api/v1/events\?job=default&after=oldest"',
        # lighthouse/test_command, test_status
        r"everstep (top|why|why 1|kill 1|jobs|page)",
        # launcher/test_launcher_documents
        r"for run in [\d ]+; do|code=\$\?|case \$code in [\d |]+\) break ;; esac",
        r"sleep \d+|done|exit \$code",
        r"python -m tests\.simulator --seed 7 --trace",  # below
        r"python bench/replica_groups/language_model/precision\.py( --[\w-]+ \S+)*",  # test_bench
        # sim/test_rendezvous
        r"python -m tests\.simulator --rendezvous --(seeds 0:1000|nodes 10000)",
        r"torchrun --rdzv-backend=everstep .* script\.py",  # integrations
        r"\(umask 077; head -c 32 /dev/urandom \| base64 > token\)",
    )
    # test_example_readmes and clusters/ run the commands of the examples.
    for path in [path for path in DOCS if "examples" not in path.relative_to(ROOT).parts]:
        for fence in fences(path, "sh"):
            for line in fence.text.splitlines():
                command = line.partition("  #")[0].strip()
                assert not command or any(re.fullmatch(k, command) for k in known), (
                    f"{path.name}: {command}"
                )


def test_the_lighthouse_takes_every_flag_that_the_documents_use(spawn: Spawner) -> None:
    help_ = spawn(["-m", "everstep.cli", "lighthouse", "--help"], env={"COLUMNS": "200"})
    assert help_.wait() == 0
    offered = set(re.findall(r"--[\w-]+", help_.stdout_path.read_text()))
    used = {
        flag
        for path in DOCS
        for line in re.findall(r"everstep lighthouse ([^`\n]*)", path.read_text(encoding="utf-8"))
        for flag in re.findall(r"--[\w-]+", line)
    }
    assert {"--token-file", "--state-dir"} <= used <= offered


def test_the_simulator_takes_the_arguments_that_the_documents_use(spawn: Spawner) -> None:
    simulator = spawn(["-m", "tests.simulator", "--seed", "7", "--trace"])
    assert simulator.expect_line("seed 7")
    assert simulator.wait() == 0


def _anchors(path: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", path.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_the_documents_name_no_machine_paths() -> None:
    own = os.fspath(ROOT)
    for path in DOCS:
        assert own not in path.read_text(encoding="utf-8")

"""What the last release's manual shows is still there, or the changelog has its upgrade step."""

import inspect
import re
from collections.abc import Callable

import pytest

import everstep
from everstep.core.mixed_releases import is_own, is_previous
from tests.releases import (
    offered_answers,
    offered_commands,
    offered_logs,
    offered_messages,
    offered_names,
    recorded,
)

CHANGELOG = (recorded.HERE.parents[1] / "CHANGELOG.md").read_text("utf-8")
SECTIONS = {part.split()[0]: part for part in CHANGELOG.split("\n## ")[1:]}
OF_TRAINERS = r"everstep\.integrations\.(accelerate|huggingface|torchtitan)"
# Only a converted script used these. It is refused (test_mixed_releases.py, launcher/test_removed.py).
OF_CONVERTED_SCRIPTS = (
    "call everstep:init_process_group(",
    "call everstep:Manager.enumerate(",
    "call everstep:Manager.epochs(",
    "message Needs:",
    "message ask-setup-host:",
    "message setup-host:",
)


def lines_of(*kinds: str) -> list[str]:
    lines = (line for line in recorded.surface() if not line.startswith(OF_CONVERTED_SCRIPTS))
    return [line for line in lines if line.partition(" ")[0] in kinds]


def unlisted(
    lines: list[str], changed_names: Callable[[str], list[str]], section: str | None = None
) -> list[str]:
    """Return the changes whose names this release's "Before you upgrade" does not quote as code."""
    assert lines
    section = next(iter(SECTIONS.values())) if section is None else section
    steps = section.partition("### Before you upgrade")[2].partition("\n### ")[0]
    without_blocks = re.sub(r"```.*?```", "", steps, flags=re.DOTALL)
    quoted = " ".join(re.findall(r"`([^`]+)`", without_blocks))
    return [
        f"{name} in {line}"
        for line in lines
        for name in changed_names(line)
        if not re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", quoted)
    ]


def missing_from(today: set[str]) -> Callable[[str], list[str]]:
    def last_name(line: str) -> str:
        return (
            line.removeprefix("log event ").split(": ")[-1] if "log " in line else line.split()[-1]
        )

    return lambda line: [] if line in today else [last_name(line).rpartition(".")[2]]


def test_every_name_is_at_its_path_and_takes_its_arguments() -> None:
    lines = [line for line in lines_of("name", "call", "value") if not re.search(OF_TRAINERS, line)]
    assert unlisted(lines, offered_names.changed_names) == []


@pytest.mark.extra
def test_every_name_for_a_trainer_is_at_its_path_and_takes_its_arguments() -> None:
    lines = [line for line in lines_of("name", "call", "value") if re.search(OF_TRAINERS, line)]
    assert unlisted(lines, offered_names.changed_names) == []


def test_every_command_option_default_and_variable_is_there() -> None:
    lines = lines_of("command", "option", "default", "variable", "rdzv-conf")
    assert "command status --job" in lines
    assert unlisted(lines, offered_commands.changed_names) == []


def test_every_route_answers_and_every_key_is_in_its_answer() -> None:
    today = offered_answers.offered({line.split()[2] for line in lines_of("route")})
    assert unlisted(lines_of("route", "key", "metric"), missing_from(today)) == []


def test_every_event_and_key_of_the_json_logs_is_still_logged() -> None:
    assert unlisted(lines_of("log", "log:"), missing_from(offered_logs.offered())) == []


def test_the_last_release_and_this_one_can_read_each_others_messages() -> None:
    lines = lines_of("message", "array")
    assert lines
    assert [f"{it}: {why}" for it in lines if (why := offered_messages.why_broken(it))] == []


def test_each_release_has_a_record_and_a_section_in_the_changelog() -> None:
    upcoming = everstep.__version__.partition(".dev")[0]
    assert set(SECTIONS) == {*recorded.RELEASES, upcoming}
    assert next(iter(SECTIONS)) == upcoming
    assert is_previous([it for it in recorded.RELEASES if not is_own(it)][-1])


# ---- the checks can fail


@pytest.mark.parametrize(
    ("section", "is_listed"),
    [
        ("### Before you upgrade\n- Remove `es.Manager(never=)`.\n### New", True),
        ("### Before you upgrade\n- It is never needed. Remove `never_again`.\n### New", False),
        ("### Before you upgrade\n- Nothing.\n### New\n- Remove `never`.", False),
    ],
)
def test_a_change_passes_only_with_its_upgrade_step(section: str, is_listed: bool) -> None:
    line = "call everstep:Manager(*, never=None)"
    assert (unlisted([line], offered_names.changed_names, section) == []) == is_listed


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("name everstep:Never", ["Never"]),
        ("name everstep.never:Manager", ["everstep.never"]),
        ("call everstep:Manager.never(self)", ["never"]),
        ("call everstep:Manager(*, never=None, min_replicas=2)", ["never", "min_replicas"]),
        ("call everstep:Optimizer(manager)", ["optimizer"]),
        ("call everstep:Optimizer(optimizer, manager)", ["optimizer", "manager"]),
        ("value everstep.exit_codes:ExitCode.STUCK = 91", ["STUCK"]),
    ],
)
def test_a_name_that_has_changed_is_found(line: str, names: list[str]) -> None:
    assert offered_names.changed_names(line) == names


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("command never", "never"),
        ("command status --never", "--never"),
        ("command config show --never", "--never"),
        ("option --never", "--never"),
        ("default max_restarts = 7", "--max-restarts"),
        ("variable EVERSTEP_NEVER", "EVERSTEP_NEVER"),
        ("rdzv-conf never", "never"),
    ],
)
def test_an_option_that_has_changed_is_found(line: str, name: str) -> None:
    assert offered_commands.changed_names(line) == [name]


@pytest.mark.parametrize(
    ("old", "new", "is_misread"),
    [
        ("message A: a b?", "message A: c? a b?", False),
        ("message A: a", "message A: a b", True),
        ("message A: a b", "message A: a", True),
        ("array A: a b?", "array A: a b? c?", False),
        ("array A: a b?", "array A: a c? b?", True),
    ],
)
def test_a_message_may_gain_fields_with_defaults_alone(
    old: str, new: str, is_misread: bool
) -> None:
    assert bool(offered_messages.why_misread(old, new)) == is_misread


def test_a_function_may_gain_arguments_with_defaults() -> None:
    old = inspect.signature(lambda a, *, b=1: None)
    new = inspect.signature(lambda a, c=None, *, b=1, d="auto": None)
    assert offered_names.changed_arguments(old, new) == []


def test_the_version_is_that_of_the_changelogs_first_section():
    number, is_in_development, _ = everstep.__version__.partition(".dev")
    heading = next(iter(SECTIONS.values())).splitlines()[0]

    assert heading == (f"{number} (not released yet)" if is_in_development else number)

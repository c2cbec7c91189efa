"""All that a release has offered is still there. New things may come; they are recorded later."""

import hashlib
import inspect
import re
from collections.abc import Callable

import pytest

import everstep
from tests.releases import (
    offered_answers,
    offered_commands,
    offered_logs,
    offered_messages,
    offered_names,
    recorded,
)
from tests.releases.not_kept import NOT_KEPT

# A record is never edited: whoever must drop a line says why in not_kept.py.
DIGESTS = {
    "0.1.0": "e516ce6468c3d6b9",
    "0.2.0": "48815516247269d2",
    "0.3.0": "4387caae757e34d1",
    "0.4.0": "ef012a685d9243ce",
    "0.5.0": "97ccc6e9af6ff28c",
    "0.6.0": "b74523d61df86e75",
    "0.7.0": "598175a576db614b",
    "0.8.0": "18674673fa563031",
}
OF_TRAINERS = r"everstep\.integrations\.(accelerate|huggingface|torchtitan)"


def lines_of(*kinds: str) -> list[str]:
    every = {line for release in recorded.RELEASES for line in recorded.surface(release)}
    return sorted(line for line in every if line.partition(" ")[0] in kinds)


def broken(lines: list[str], why_broken: Callable[[str], str]) -> list[str]:
    assert lines
    kept = [line for line in lines if not line.startswith(tuple(NOT_KEPT))]
    return [f"{line}: {why}" for line in kept if (why := why_broken(line))]


def test_every_name_is_at_its_path_and_takes_its_arguments() -> None:
    lines = [line for line in lines_of("name", "call", "value") if not re.search(OF_TRAINERS, line)]
    assert broken(lines, offered_names.why_broken) == []


@pytest.mark.extra
def test_every_name_for_a_trainer_is_at_its_path_and_takes_its_arguments() -> None:
    lines = [line for line in lines_of("name", "call", "value") if re.search(OF_TRAINERS, line)]
    assert broken(lines, offered_names.why_broken) == []


def test_every_command_option_default_and_variable_is_there() -> None:
    lines = lines_of("command", "option", "default", "variable", "rdzv-conf")
    assert broken(lines, offered_commands.why_broken) == []


@pytest.mark.parametrize("release", recorded.RELEASES)
def test_the_commands_of_a_release_are_recorded(release: str) -> None:
    assert "command status --job" in recorded.surface(release)


def test_every_route_answers_and_every_key_is_in_its_answer() -> None:
    today = offered_answers.offered({line.split()[2] for line in lines_of("route")})
    lines = lines_of("route", "key", "metric")
    assert broken(lines, lambda line: "" if line in today else "it is gone") == []


def test_every_event_and_key_of_the_json_logs_is_still_logged() -> None:
    today = offered_logs.offered()
    assert broken(lines_of("log", "log:"), lambda line: "" if line in today else "it is gone") == []


def test_a_field_that_a_message_has_gained_has_a_default() -> None:
    assert broken(lines_of("message", "array"), offered_messages.why_broken) == []


def test_each_exception_is_for_a_line_that_is_recorded_and_broken() -> None:
    lines = lines_of("name", "call", "variable")
    for start in NOT_KEPT:
        check = offered_commands if start.startswith("variable") else offered_names
        assert any(check.why_broken(line) for line in lines if line.startswith(start)), start


@pytest.mark.parametrize("release", recorded.RELEASES)
def test_the_record_of_a_release_is_as_it_was_written(release: str) -> None:
    digest = hashlib.sha256()
    for file in recorded.files_of(release):
        digest.update(file.relative_to(recorded.HERE).as_posix().encode() + file.read_bytes())
        assert not re.search(rb"/(tmp|home|root|work)/", file.read_bytes()), file
    assert digest.hexdigest()[:16] == DIGESTS[release]


def test_each_release_has_a_record_and_a_section_in_the_changelog() -> None:
    text = (recorded.HERE.parents[1] / "CHANGELOG.md").read_text("utf-8")
    sections = {part.split()[0] for part in text.split("\n## ")[1:]}
    upcoming = everstep.__version__.partition(".dev")[0]
    assert sections == {*DIGESTS, upcoming}
    assert sorted(DIGESTS) == recorded.RELEASES
    assert ".dev" in everstep.__version__ or upcoming in DIGESTS, "record this release"


# ---- the checks can fail


@pytest.mark.parametrize(
    "line",
    [
        "name everstep:Never",
        "name everstep.never:Manager",
        "call everstep:Manager.never(self)",
        "call everstep:Manager(*, never=None)",
        "call everstep:Manager(*, min_replicas=2)",
        "call everstep:Optimizer(manager)",
        "call everstep:Optimizer(optimizer, manager)",
        "value everstep.exit_codes:ExitCode.STUCK = 91",
    ],
)
def test_a_name_that_has_changed_is_found(line: str) -> None:
    assert offered_names.why_broken(line)


@pytest.mark.parametrize(
    "line",
    [
        "command never",
        "command status --never",
        "command config show --never",
        "option --never",
        "default max_restarts = 7",
        "variable EVERSTEP_NEVER",
        "rdzv-conf never",
    ],
)
def test_an_option_that_has_changed_is_found(line: str) -> None:
    assert offered_commands.why_broken(line)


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
    assert offered_names.why_calls_fail(old, new) == ""

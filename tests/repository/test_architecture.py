"""The documented layers hold for every file, and each rule catches what it forbids."""

import collections
import graphlib
import json
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import architecture as rules
from tests.support.processes import Spawner
from tests.support.source_tree import Source, read_sources
from tests.support.waiting import quickest

ROOT = Path(__file__).parents[2]
HELP_TIME_MAX_S = 2.0
Rule = Callable[[Source], Iterator[str]]

SRC_RULES: list[Rule] = [
    rules.import_direction,
    rules.subpackages_import_what_the_map_allows,
    rules.the_members_machine_has_one_entry_point,
    rules.the_session_stays_in_the_engine,
    rules.the_engine_is_seen_through_one_file,
    rules.only_the_loops_machine_changes_its_state,
    rules.the_engine_is_told_and_not_written_to,
    rules.core_is_pure,
    rules.torch_stays_in_its_folders,
    rules.private_torch_is_in_one_folder,
    rules.torch_is_patched_in_one_folder,
    rules.introspection_stays_in_its_files,
    rules.tensors_name_their_device,
    rules.environment_is_read_in_one_place,
    rules.nothing_is_pickled,
    rules.annotations_are_not_evaluated,
    rules.dependencies_are_declared,
    rules.modules_have_docstrings,
    rules.broad_excepts_say_why,
    rules.wall_clocks_are_for_people,
]
TESTS_RULES: list[Rule] = [
    rules.tests_do_not_mock,
    rules.simulator_depends_on_its_seed_alone,
]


@pytest.fixture(scope="module")
def src() -> list[Source]:
    sources = read_sources(ROOT, ["src/everstep"])
    assert len(sources) > 10, "the package was not found"
    return sources


@pytest.fixture(scope="module")
def tests() -> list[Source]:
    return read_sources(ROOT, ["tests"])


@pytest.mark.parametrize("rule", SRC_RULES, ids=lambda rule: rule.__name__)
def test_the_package_obeys(rule: Rule, src: list[Source]) -> None:
    _check(rule, src)


@pytest.mark.parametrize("rule", TESTS_RULES, ids=lambda rule: rule.__name__)
def test_the_tests_obey(rule: Rule, tests: list[Source]) -> None:
    _check(rule, tests)


def test_no_import_in_the_core_the_engine_or_the_launcher_hides_a_circle(src):
    ours = [it for it in src if it.unit in ("core", "launcher") or it.path.startswith(rules.ENGINE)]
    assert [source.path for source in ours if "TYPE_CHECKING" in source.text] == []


def test_the_manual_names_each_folder(src):
    page = (ROOT / "docs/internals/architecture.md").read_text()
    folders = {it.unit for it in src if it.path.count("/") > 2}
    folders |= {name for subpackages in rules.SUBPACKAGES.values() for name in subpackages}
    assert {folder for folder in folders if f"{folder}/`" not in page} == set()


def test_the_layout_allows_no_cycle_between_the_packages():
    graph = {unit: (others or set()) - {unit} for unit, others in rules.MAY_IMPORT.items()}
    graphlib.TopologicalSorter(graph).prepare()


def test_the_private_names_of_torch_outside_their_folder_are_where_its_list_says(src):
    outside = {
        source.path.removeprefix("src/everstep/"): source.text
        for source in src
        if not source.path.startswith(rules.TORCH_PRIVATE_FOLDER)
    }
    text = (ROOT / rules.TORCH_PRIVATE_FOLDER / "__init__.py").read_text()
    listed = collections.defaultdict(set)
    for names, files in re.findall(r"^    (_\w+(?:, _\w+)*)  +(.*)$", text, flags=re.MULTILINE):
        for name in names.split(", "):
            listed[name].update(files.split(", "))
    assert listed
    for name, files in listed.items():
        use = re.compile(rf'(\.|"|def |^ +){name}\b', flags=re.MULTILINE)
        assert {
            file for file, code in outside.items() if name in code and use.search(code)
        } == files, name


BROAD = "try:\n    f()\nexcept Exception:\n    pass\n"

CAUGHT: list[tuple[Rule, str, str]] = [
    (
        rules.torch_is_patched_in_one_folder,
        "replica_groups/a.py",
        "from torch import nn\nnn.Module.to = f",
    ),
    (
        rules.torch_is_patched_in_one_folder,
        "replica_groups/a.py",
        "import torch\nsetattr(torch, 'a', f)",
    ),
    (rules.annotations_are_not_evaluated, "memory/a.py", "import inspect\ninspect.signature(f)"),
    (rules.introspection_stays_in_its_files, "replica_groups/a.py", "from gc import get_objects"),
    (rules.introspection_stays_in_its_files, "replica_groups/a.py", "import sys\nsys._getframe()"),
    (rules.introspection_stays_in_its_files, "replica_groups/a.py", "frame.f_locals"),
    (
        rules.introspection_stays_in_its_files,
        "replica_groups/optimizer.py",
        "import ast\nframe.f_code",
    ),
    (rules.introspection_stays_in_its_files, "replica_groups/optimizer.py", ""),
    (
        rules.the_engine_is_told_and_not_written_to,
        "replica_groups/a.py",
        "engine.step_so_far.error = 1",
    ),
    (
        rules.the_engine_is_seen_through_one_file,
        "replica_groups/a.py",
        "engine._participant.commits",
    ),
    (
        rules.the_engine_is_seen_through_one_file,
        "replica_groups/a.py",
        "from everstep.replica_groups.engine.engine import Engine",
    ),
    (
        rules.only_the_loops_machine_changes_its_state,
        "replica_groups/engine/a.py",
        "machine.position.call = 1",
    ),
    (rules.the_session_stays_in_the_engine, "replica_groups/a.py", "engine.participant.session"),
    (
        rules.the_session_stays_in_the_engine,
        "replica_groups/engine/a.py",
        "stepper.catch_up_hooks.mode = mode",
    ),
    (
        rules.the_members_machine_has_one_entry_point,
        "replica_groups/engine/step/voter.py",
        "runtime.replica.step",
    ),
    (
        rules.the_members_machine_has_one_entry_point,
        "replica_groups/a.py",
        "with runtime.changed: pass",
    ),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/engine/member/a.py",
        "import everstep.replica_groups.engine.step.voter",
    ),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/engine/step/a.py",
        "from ..engine import Engine",
    ),
    (rules.subpackages_import_what_the_map_allows, "replica_groups/engine/attic/a.py", "x = 1"),
    (rules.import_direction, "core/a.py", "from everstep.link.websocket.client import Client"),
    (rules.import_direction, "core/a.py", "from everstep.errors import ConfigError"),
    (rules.import_direction, "core/a.py", "def f():\n    import everstep.link"),
    (rules.import_direction, "core/a.py", "from ..link import client"),
    (rules.import_direction, "core/__init__.py", "from ..link import client"),
    (rules.import_direction, "link/a.py", "from everstep import Manager"),
    (
        rules.import_direction,
        "link/a.py",
        "import importlib\nimportlib.import_module('everstep.replica_groups.manager')",
    ),
    (rules.import_direction, "lighthouse/a.py", "from everstep.replica_groups import manager"),
    (rules.import_direction, "memory/a.py", "from everstep.replica_groups.engine import engine"),
    (rules.import_direction, "replica_groups/a.py", "from everstep.memory import objects"),
    (rules.import_direction, "launcher/a.py", "from everstep.memory import objects"),
    (rules.import_direction, "state/a.py", "from everstep.compat import torchft"),
    (rules.import_direction, "commands/fault_injection/a.py", "import everstep.commands.status"),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/collectives/a.py",
        "import everstep.replica_groups.recovery.relay",
    ),
    (
        rules.simulator_depends_on_its_seed_alone,
        "simulator/a.py",
        "from everstep.errors import ConfigError",
    ),
    (
        rules.import_direction,
        "torch_private/a.py",
        "from everstep.replica_groups.collectives import gloo",
    ),
    (rules.import_direction, "errors.py", "import everstep.settings.config"),
    (rules.import_direction, "net/fork_guard.py", "from everstep.link import node"),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/engine/a.py",
        "from everstep.replica_groups.manager import Manager",
    ),
    (rules.import_direction, "novelty/a.py", ""),
    (rules.import_direction, "novelty.py", ""),
    (rules.core_is_pure, "core/a.py", "import time"),
    (rules.core_is_pure, "core/a.py", "from os.path import join"),
    (rules.core_is_pure, "core/a.py", "from random import Random"),
    (rules.core_is_pure, "core/a.py", "import logging"),
    (rules.core_is_pure, "core/a.py", "def f():\n    import threading"),
    (rules.core_is_pure, "core/a.py", "import numpy"),
    (rules.core_is_pure, "core/a.py", "open('f')"),
    (rules.core_is_pure, "core/a.py", "print('x')"),
    (rules.simulator_depends_on_its_seed_alone, "simulator/a.py", "import time"),
    (rules.simulator_depends_on_its_seed_alone, "simulator/a.py", "import random\nrandom.random()"),
    (rules.simulator_depends_on_its_seed_alone, "simulator/a.py", "from random import choice"),
    (rules.torch_stays_in_its_folders, "link/a.py", "import torch.distributed"),
    (rules.torch_stays_in_its_folders, "launcher/agent.py", "def f():\n    from torch import nn"),
    (rules.torch_stays_in_its_folders, "cli.py", "import torch"),
    (rules.tensors_name_their_device, "replica_groups/a.py", "import torch\ntorch.empty(1)"),
    (rules.private_torch_is_in_one_folder, "replica_groups/a.py", "from torch._C import x"),
    (rules.private_torch_is_in_one_folder, "replica_groups/a.py", "import torch._C as c"),
    (rules.private_torch_is_in_one_folder, "replica_groups/a.py", "from torch import _C"),
    (rules.private_torch_is_in_one_folder, "replica_groups/a.py", "import torch\ntorch._C.f()"),
    (
        rules.private_torch_is_in_one_folder,
        "replica_groups/a.py",
        "import torch.distributed as dist\ndist._world",
    ),
    (
        rules.private_torch_is_in_one_folder,
        "replica_groups/a.py",
        "from torch import distributed\ndistributed.nn._x",
    ),
    (
        rules.private_torch_is_in_one_folder,
        "replica_groups/a.py",
        "import torch\ngetattr(torch, '_C')",
    ),
    (rules.environment_is_read_in_one_place, "replica_groups/a.py", "import os\nos.environ['A']"),
    (
        rules.environment_is_read_in_one_place,
        "replica_groups/a.py",
        "import os as system\nsystem.getenv('A')",
    ),
    (rules.environment_is_read_in_one_place, "launcher/config.py", "from os import environ"),
    (rules.nothing_is_pickled, "replica_groups/a.py", "import pickle"),
    (rules.nothing_is_pickled, "replica_groups/a.py", "from marshal import loads"),
    (rules.nothing_is_pickled, "replica_groups/recovery/a.py", "import torch\ntorch.save(x, f)"),
    (rules.nothing_is_pickled, "replica_groups/recovery/a.py", "from torch import load"),
    (
        rules.nothing_is_pickled,
        "replica_groups/a.py",
        "import torch.distributed as d\nd.broadcast_object_list(x)",
    ),
    (rules.dependencies_are_declared, "replica_groups/a.py", "import numpy as np"),
    (rules.dependencies_are_declared, "replica_groups/a.py", "import lightning"),
    (
        rules.dependencies_are_declared,
        "replica_groups/a.py",
        "import importlib\nimportlib.import_module('numpy')",
    ),
    (rules.modules_have_docstrings, "replica_groups/a.py", "x = 1"),
    (rules.broad_excepts_say_why, "replica_groups/a.py", BROAD),
    (
        rules.broad_excepts_say_why,
        "replica_groups/a.py",
        BROAD.replace("Exception", "(OSError, BaseException)"),
    ),
    (rules.broad_excepts_say_why, "replica_groups/a.py", BROAD.replace(" Exception", "")),
    (rules.wall_clocks_are_for_people, "link/a.py", "import time\ntime.time()"),
    (rules.wall_clocks_are_for_people, "link/a.py", "import datetime\ndatetime.datetime.now()"),
    (rules.tests_do_not_mock, "a.py", "from unittest import mock"),
    (rules.tests_do_not_mock, "a.py", "from unittest.mock import patch"),
    (rules.tests_do_not_mock, "a.py", "def test(monkeypatch):\n    monkeypatch.setattr('a.b', 1)"),
    (rules.tests_do_not_mock, "a.py", "def test(mocker): ..."),
]

ALLOWED: list[tuple[Rule, str, str]] = [
    (rules.annotations_are_not_evaluated, "signatures.py", "import inspect\ninspect.signature(f)"),
    (rules.torch_is_patched_in_one_folder, "replica_groups/a.py", "import torch\nself.a = torch.a"),
    (rules.introspection_stays_in_its_files, "replica_groups/optimizer.py", "frame.f_code"),
    (
        rules.introspection_stays_in_its_files,
        "replica_groups/a.py",
        "from inspect import signature",
    ),
    (
        rules.the_session_stays_in_the_engine,
        "replica_groups/engine/a.py",
        "session.stepper.begin()",
    ),
    (rules.the_engine_is_told_and_not_written_to, "replica_groups/a.py", "engine.declare(trait)"),
    (rules.the_engine_is_seen_through_one_file, "replica_groups/a.py", "self._engine.counts"),
    (
        rules.only_the_loops_machine_changes_its_state,
        "replica_groups/engine/a.py",
        "self._machine = machine",
    ),
    (
        rules.the_members_machine_has_one_entry_point,
        "replica_groups/engine/step/stepper.py",
        "runtime.replica.step",
    ),
    (
        rules.the_members_machine_has_one_entry_point,
        "replica_groups/engine/step/voter.py",
        "runtime.view().step",
    ),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/engine/step/a.py",
        "import everstep.replica_groups.engine.member.phases",
    ),
    (
        rules.subpackages_import_what_the_map_allows,
        "replica_groups/engine/a.py",
        "import everstep.replica_groups.engine.step.voter",
    ),
    (
        rules.import_direction,
        "core/a.py",
        "from everstep.core import types\nfrom . import messages",
    ),
    (rules.wall_clocks_are_for_people, "link/a.py", "import time\ntime.monotonic()"),
    (
        rules.import_direction,
        "replica_groups/a.py",
        "from everstep.replica_groups.collectives import gloo\nfrom everstep.settings.config import read",
    ),
    (
        rules.import_direction,
        "link/a.py",
        "from everstep import __version__\nfrom everstep.net.fork_guard import guard",
    ),
    (rules.import_direction, "launcher/a.py", "from everstep.lighthouse.app import Lighthouse"),
    (
        rules.import_direction,
        "cli.py",
        "from everstep.launcher import agent\nfrom everstep.lighthouse import app",
    ),
    (
        rules.core_is_pure,
        "core/a.py",
        "import msgspec, enum\nfrom collections.abc import Iterable\nreopen = str\nreopen()",
    ),
    (rules.core_is_pure, "link/a.py", "import time"),
    (
        rules.simulator_depends_on_its_seed_alone,
        "simulator/a.py",
        "import random\nr = random.Random(7)\nr.random()",
    ),
    (rules.simulator_depends_on_its_seed_alone, "simulator/__main__.py", "import time"),
    (rules.torch_stays_in_its_folders, "launcher/workers/store_host.py", "import torch"),
    (rules.torch_stays_in_its_folders, "replica_groups/a.py", "import torch"),
    (
        rules.tensors_name_their_device,
        "replica_groups/a.py",
        "import torch\ntorch.empty(1, device=x.device)",
    ),
    (rules.private_torch_is_in_one_folder, "torch_private/a.py", "import torch._C"),
    (
        rules.private_torch_is_in_one_folder,
        "replica_groups/a.py",
        "import torch\ntorch.__version__\nself._c",
    ),
    (rules.environment_is_read_in_one_place, "settings/config.py", "import os\nos.environ"),
    (rules.environment_is_read_in_one_place, "replica_groups/a.py", "import os\nos.getpid()"),
    (
        rules.nothing_is_pickled,
        "replica_groups/a.py",
        "import torch, msgspec\nmsgspec.msgpack.encode(torch.zeros(1))",
    ),
    (rules.dependencies_are_declared, "integrations/a.py", "import lightning"),
    (
        rules.dependencies_are_declared,
        "replica_groups/a.py",
        "import torch, socket\nfrom . import b",
    ),
    (rules.modules_have_docstrings, "replica_groups/a.py", '"""What it is."""'),
    (
        rules.broad_excepts_say_why,
        "replica_groups/a.py",
        BROAD.replace(":\n    pass", ":  # thread boundary\n    pass"),
    ),
    (rules.broad_excepts_say_why, "replica_groups/a.py", BROAD.replace("Exception", "OSError")),
    (
        rules.broad_excepts_say_why,
        "replica_groups/a.py",
        BROAD.replace("    pass", "    undo()\n    raise"),
    ),
    (rules.tests_do_not_mock, "a.py", "def test(monkeypatch):\n    monkeypatch.setenv('A', '1')"),
]


@pytest.mark.parametrize(("rule", "path", "text"), CAUGHT)
def test_a_rule_catches_what_it_forbids(rule: Rule, path: str, text: str) -> None:
    findings = list(rule(_snippet(rule, path, text)))
    assert findings
    assert all(":" in finding and ";" in finding for finding in findings), (
        "each names file:line and a remedy"
    )


@pytest.mark.parametrize(("rule", "path", "text"), ALLOWED)
def test_a_rule_lets_pass_what_is_allowed(rule: Rule, path: str, text: str) -> None:
    assert list(rule(_snippet(rule, path, text))) == []


def test_every_rule_has_a_snippet_that_it_catches_and_one_that_it_lets_pass() -> None:
    every = {rule.__name__ for rule in SRC_RULES + TESTS_RULES}
    written = {
        name
        for name, thing in vars(rules).items()
        if callable(thing) and thing.__module__ == rules.__name__
    }
    assert {name for name in written if not name.startswith("_")} == every
    assert {rule.__name__ for rule, _, _ in CAUGHT} == every
    assert {rule.__name__ for rule, _, _ in ALLOWED} == every


def test_a_finding_names_the_file_the_line_and_the_remedy() -> None:
    (finding,) = rules.core_is_pure(Source("src/everstep/core/a.py", '"""A."""\n\nimport time\n'))
    assert finding == (
        "src/everstep/core/a.py:3: core imports time; take it as an argument (`now`, ids) or do it in a shell"
    )


IMPORT_EACH = """
import importlib, json, sys
seen = {}
for name in sys.argv[1:]:
    importlib.import_module(name)
    if "torch" in sys.modules:
        seen[name] = True
        break
print(json.dumps(sorted(seen)))
"""


@pytest.mark.cold
def test_no_module_outside_the_torch_folders_imports_torch(
    spawn: Spawner, src: list[Source]
) -> None:
    names = [s.module for s in src if not s.path.startswith(rules.WITH_TORCH)]
    names = [name for name in names if not name.endswith("__main__")]
    assert {"everstep", "everstep.core.lighthouse.lighthouse"} <= set(names)
    child = spawn(["-c", IMPORT_EACH, *names])
    first_offender = json.loads(child.read_line())
    assert child.wait() == 0
    assert first_offender == [], "importing it, or one of the modules before it, imports torch"


@pytest.mark.cold
@pytest.mark.timed
def test_help_is_quick(spawn: Spawner) -> None:
    def took_s() -> float:
        started_at = time.monotonic()
        child = spawn(["-m", "everstep.cli", "--help"])
        child.expect_line("usage")
        assert child.wait() == 0
        return time.monotonic() - started_at

    assert quickest(took_s, HELP_TIME_MAX_S) < HELP_TIME_MAX_S


@pytest.mark.cold
def test_the_package_runs_as_the_command(spawn: Spawner) -> None:
    child = spawn(["-m", "everstep", "--version"])
    assert child.read_line().startswith("everstep ")
    assert child.wait() == 0


def _check(rule: Rule, sources: list[Source]) -> None:
    findings = [finding for source in sources for finding in rule(source)]
    if findings:
        pytest.fail("\n" + "\n".join(dict.fromkeys(findings)), pytrace=False)


def _snippet(rule: Rule, path: str, text: str) -> Source:
    folder = "tests" if rule in TESTS_RULES else "src/everstep"
    return Source(f"{folder}/{path}", text)

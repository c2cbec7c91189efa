"""The API reference is complete. It defines what the next release must keep."""

import importlib
import inspect
import re
import runpy
from pathlib import Path

import pytest

import everstep

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
SECTIONS = dict(part.split("\n", 1) for part in PAGE.split("\n## ")[1:])
GENERATOR = runpy.run_path(str(ROOT / "docs/api_page.py"))

# These methods and properties have no underscore, but only Everstep itself calls them.
OF_DATA_SOURCES = (
    "state_dict load_state_dict is_idle has_drawn contribution before_vote objection_to "
    "check step_decided leave_out"
)
INTERNAL = {
    "Checkpointer": (
        "open newest begin_history checkpoint_loaded meet_groups since_due_s state_replaced is_due "
        "step_committed save end wait_for_save elect begin_rescue end_rescue check_shared read_early "
        "note_finished"
    ),
    "ConfigError": "is_permanent",
    "DiLoCo": "begin_step note_step",
    "DistributedSampler": f"{OF_DATA_SOURCES} batches_drawn",
    "JobEvent": "line",
    "Lighthouse": "links own_hosts exchange_courses behind_door deposed",
    "LighthouseSettings": "heartbeat_interval_s",
    # These only say that they were removed.
    "Manager": "epochs enumerate",
    "RngState": "state_dict load_state_dict",
    "ShardedLoader": OF_DATA_SOURCES,
    "Subscription": "open",
}
# The manual and the examples call an object of each class by this name.
VARIABLES = {
    "manager": "Manager",
    "memory": "MemoryCheckpointer",
    "sampler": "DistributedSampler",
    "checkpointer": "Checkpointer",
    "diloco": "DiLoCo",
    "result": "StepResult",
    "event": "JobEvent",
    "client": "monitor.RankMonitorClient",
    "snapshot": "recovery.Snapshot",
    "arrival": "recovery.Arrival",
}
MODULES = ("monitor", "campaign", "integrations.inprocess")


def has_member(owner: str, member: str) -> bool:
    heading = GENERATOR["heading"](owner)
    section = SECTIONS.get(heading, "")
    if f"### {heading}.{member}\n" in section:
        return True
    # The class's docstring may describe an attribute. A method needs its own section.
    is_method = inspect.isroutine(getattr(GENERATOR["resolve"](owner), member, None))
    return not is_method and f"`{member}`" in section.partition("\n### ")[0]


def has_name(module: str, name: str) -> bool:
    if name in everstep.__all__:
        return name in SECTIONS or f"`{name}`" in PAGE
    return re.search(rf"\b{module}\.{name}\b|`{name}(\(\))?`", PAGE) is not None


def exported() -> list[str]:
    names = list(everstep.__all__)
    for module in MODULES:
        names += [f"{module}.{it}" for it in importlib.import_module(f"everstep.{module}").__all__]
    return names


@pytest.fixture(scope="module")
def manual() -> str:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    return "\n".join(it.read_text("utf-8") for it in files if it.parent.name != "internals")


def test_every_exported_name_is_documented() -> None:
    assert [it for it in exported() if not has_name(*f"everstep.{it}".rsplit(".", 1))] == []


def test_every_method_of_an_exported_class_is_documented_or_declared_internal() -> None:
    missing = []
    for name in [*exported(), "compat.torchft.Manager", "recovery.RecoveryTransport"]:
        owner = GENERATOR["resolve"](name)
        if not inspect.isclass(owner) or name.rpartition(".")[2] != owner.__name__:
            continue
        exempt = set(INTERNAL.get(name, "").split())
        # A dataclass's field may have a function as its default.
        exempt.update(getattr(owner, "__dataclass_fields__", ()))
        # torch documents the methods of its own base classes.
        exempt.update(*(dir(it) for it in owner.__mro__ if it.__module__.startswith("torch.")))
        for member, value in vars(owner).items():
            is_code = inspect.isroutine(value) or isinstance(value, property)
            is_public = not member.startswith("_") and member not in exempt
            if is_code and is_public and not has_member(name, member):
                missing.append(f"{name}.{member}")
    assert missing == [], f"list {missing} in docs/api_page.py, or in INTERNAL"


def test_every_member_that_the_manual_or_an_example_uses_is_documented(manual: str) -> None:
    used = {
        (owner, member)
        for variable, owner in VARIABLES.items()
        for member in re.findall(rf"\b{variable}\.([a-z]\w+)", manual)
        if hasattr(GENERATOR["resolve"](owner), member)
    }
    assert ("Manager", "evaluate") in used
    assert {it for it in used if not has_member(*it)} == set()


def test_every_name_that_the_manual_or_an_example_imports_is_documented(manual: str) -> None:
    imported = {
        (module, name.split()[0])
        for module, names in re.findall(r"from (everstep[\w.]*) import (\w[\w, ]*)", manual)
        for name in names.split(", ")
    }
    assert ("everstep.integrations.huggingface", "prepare") in imported
    assert {it for it in imported if not has_name(*it)} == set()

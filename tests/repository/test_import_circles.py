"""No module imports itself by way of others, not even within a function or only for its types."""

import graphlib
from pathlib import Path

import pytest

from tests.support.source_tree import Source, read_sources

ROOT = Path(__file__).parents[2]
# The package sets this before it loads any public name, so every module may read it.
VERSION = "everstep.__version__"


def circle_in(sources: list[Source]) -> list[str]:
    """Return modules of which each imports the next, and the last is the first. [] if none do."""
    modules = {source.module for source in sources}

    def module_of(name: str) -> str:
        while name and name not in modules:
            name = name.rpartition(".")[0]
        return name

    imported = {
        source.module: [module_of(use.name) for use in source.imports if use.name != VERSION]
        for source in sources
    }
    try:
        graphlib.TopologicalSorter(imported).prepare()
    except graphlib.CycleError as error:
        return error.args[1][::-1]
    return []


def test_the_imports_of_the_package_have_no_circle():
    sources = read_sources(ROOT, ["src"])
    assert sources
    circle = circle_in(sources)
    assert not circle, " imports ".join(circle)


@pytest.mark.parametrize(
    "way_back",
    [
        "import everstep.a",
        "from . import a",
        "if TYPE_CHECKING:\n    from everstep.a import A",
        "def later():\n    from everstep import a",
    ],
)
def test_a_circle_is_found_wherever_its_import_stands(way_back):
    texts = {"a": "from everstep.b import B", "b": "from everstep.c import C", "c": way_back}
    sources = [Source(f"src/everstep/{name}.py", text) for name, text in texts.items()]
    assert circle_in(sources) == ["everstep.a", "everstep.b", "everstep.c", "everstep.a"]

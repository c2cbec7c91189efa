"""What the log and the errors say about the script's variables."""

import collections
import difflib
import platform
import re
from collections.abc import Collection, Iterable
from typing import Any

from everstep.core.name_lists import first_names
from everstep.core.status.explanation import size_text
from everstep.errors import ConfigError
from everstep.state.contents.encoder import Encoder
from everstep.state.found.places import Place, short_name
from everstep.state.found.record import Form, Path
from everstep.state.found.saving import Selection
from everstep.state.found.search import Search
from everstep.state.found.source import Assignment
from everstep.state.found.unsaved import Loss, Moved
from everstep.state.layout import flatten
from everstep.state.sharded import local_of

# A line names at most this many variables.
NAMES_MAX = 40

UNKNOWN_PYTHON = (
    f"Everstep cannot find the script's variables on Python {platform.python_version()}. Upgrade "
    "Everstep, or pass find_state=False, and then pass everything that the loop changes among the "
    "objects, or to manager.register()"
)
_LATE = (
    "{location} puts a new {kind} into `{name}`, which later iterations use, and a resume cannot "
    "make that. Create it before the loop, or let that line run after a resume too, as with "
    "`epoch >= 5 and {name} is None` or `epoch >= 5` in place of `epoch == 5`. If the training does "
    'not depend on it, pass ignore=["{name}"]'
)
_LAZY_ITERATOR = (
    "{location} makes the iterator `{name}` within the loop, so a resume would begin it again, and "
    "would draw other random numbers. Create it before the loop, with memory.iter(loader, repeat=True)"
)
_MOVED = {
    Loss.SAME_DATA: (
        "the loop advances `{name}`, which a resume would begin again, with the same data in the same "
        "order. To keep its position, create it with memory.iter(loader), or with repeat=True if it "
        "is endless"
    ),
    Loss.OTHER_POSITION: (
        "the loop advances `{name}`, which a resume would begin again. To keep its position, create "
        "it with memory.iter(loader), or count in a variable"
    ),
    Loss.LIBRARY_OBJECT: (
        "the loop changes numbers within `{name}`, which a resume would not restore. To keep them, "
        "pass an object whose state_dict() and load_state_dict() do that"
    ),
}
_OR_IGNORE = '. If the training does not depend on `{name}`, pass ignore=["{name}"]'
_COMPUTED_ONCE = (
    "this job's script or command differs from the last one's, but the resume has restored {names}, which the loop "
    'computes only once. To compute such a value anew, pass ignore=["{first}"]'
)


def lazy_iterator(place: Place, assignment: Assignment) -> str:
    return _LAZY_ITERATOR.format(location=assignment.location, name=short_name(place.path))


def moved(it: Moved) -> str:
    name = short_name(it.path)
    return _MOVED[it.loss].format(name=name) + _OR_IGNORE.format(name=name)


def computed_once(names: list[str]) -> str:
    return _COMPUTED_ONCE.format(names=listed(names), first=names[0])


def late(path: Path, kind: str, location: str) -> str:
    return _LATE.format(location=location, kind=kind, name=short_name(path))


def variable_of(path: Path) -> str:
    """Return the name under which the log lists a place. The attributes of `self` count singly."""
    is_listed_singly = path[0].endswith(("self", "trainer")) or path[0].startswith("objects:")
    return short_name(path[: 2 if is_listed_singly else 1])


def variables_of(paths: Iterable[Path]) -> list[str]:
    return sorted(set(map(variable_of, paths)))


def found(selection: Selection, variables: Collection[str]) -> str:
    sizes: dict[str, int] = collections.defaultdict(int)
    for entry in selection.entries:
        if entry.form in (Form.DATA, Form.STATE) and variable_of(entry.path) in variables:
            sizes[variable_of(entry.path)] += size_of(selection.state[entry.name])
    largest = sorted(sizes, key=lambda name: (-sizes[name], name))
    names = [f"{it} ({size_text(sizes[it])})" for it in largest]
    return f"checkpoints also have these variables of the script: {listed(names)}"


def restored(paths: Collection[Path]) -> str:
    names = variables_of(paths)
    return f"also restored: {listed(names)}" if names else ""


def listed(names: list[str]) -> str:
    return first_names(names, NAMES_MAX)


def check_names(argument: str, names: Collection[str], search: Search) -> None:
    """Raise ConfigError for a name whose variable occurs nowhere in the script."""
    known = search.script.identifiers() if names else set()
    known.update(it.partition(".")[0] for it in search.objects.by_name)
    for name in names:
        variable = re.sub(r"^(.*:)?(self\.)?", "", name).partition(".")[0]
        if variable not in known:
            closest = difflib.get_close_matches(variable, sorted(known), n=1)
            hint = f"Did you mean {closest[0]!r}?" if closest else "Write it as the script does"
            raise ConfigError(
                f"{argument}= names {name!r}, but the script has no such variable. {hint}"
            )


def size_of(found: Any) -> int:
    tree, tensors = flatten({"": Encoder().encode(found.content)})
    return len(tree) + sum(it.nbytes for it in map(local_of, tensors.values()))

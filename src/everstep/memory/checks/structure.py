"""Notices the hooks and layers that the loop has added or removed. No checkpoint restores those.

A checkpoint records how they differ from the start of the loop. The script then has the first step
after a resume to make them again.

A *switch* is a variable to which the loop assigns only literals, such as a flag or a phase. If it has
changed between the same two saves as the structure, it may guard the block that has changed that.
It is still restored, since running that block again may also lower a rate, or reset a score.
"""

import collections
import json
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from everstep.core.name_lists import first_names
from everstep.state.contents.wrappers import is_wrapper, unwrapped_name
from everstep.state.found.record import StructureRecord
from everstep.torch_private.modules import hooks_of

# A message names at most this many hooks and layers.
NAMED_MAX = 3

# These packages add and remove hooks of their own as they need them.
_MANAGED = (
    *("everstep.", "deepspeed.", "megatron."),
    *("torch.distributed.", "torch._", "torch.nn.modules.lazy"),
)

_NOTICE = (
    "the loop has {changes}, which no checkpoint restores. A resume is refused unless its first step "
    "does that again, or equals its first execution bit for bit. {remedy}"
)
_REFUSAL = "the resume is wrong: the loop had {changes}, and has not done that again. {remedy}"
_WITH_SWITCHES = (
    "If the block that does it is safe to run again, pass ignore={names} to es.MemoryCheckpointer, "
    "or those of these variables that guard it"
)
_WITHOUT_SWITCHES = (
    "Let that line run after a resume too, as with `step >= 5 and not is_done` in place of "
    "`step == 5`, and name that flag in ignore="
)


class Structure:
    """The hooks and layers of one rank's modules and optimizers."""

    def __init__(self) -> None:
        self._objects: Mapping[str, Any] = {}
        # The counts when the loop began, and at the latest save or check.
        self._first: collections.Counter[str] = collections.Counter()
        self._latest = self._first
        self._switches: set[str] = set()
        # The checkpoint has this, and the script has yet to make it again.
        self._awaited: StructureRecord | None = None

    def begin(self, objects: Mapping[str, object]) -> None:
        """Follow the modules and optimizers among these objects, without keeping them alive."""
        kinds = (torch.nn.Module, torch.optim.Optimizer)
        self._objects = weakref.WeakValueDictionary(
            {name: it for name, it in objects.items() if isinstance(it, kinds)}
        )
        self._first = self._latest = self._counts()

    def record(self, switches: Callable[[], Mapping[str, bool]]) -> tuple[StructureRecord, str]:
        """Return the record for a save, and a warning if the loop has made a new change, or "".

        `switches` names those that have changed since the last save, with whether each is ignored.
        """
        if self._awaited is not None:
            return self._awaited, ""
        before, now = self._latest, self._counts()
        self._latest = now
        added = {it: now[it] for it in now - self._first}
        removed = {it: now[it] for it in self._first - now}
        # A loop may add the same hook in each epoch, which is worth only one warning.
        new_added = [it for it in added if before[it] <= self._first[it]]
        new_removed = [it for it in removed if before[it] >= self._first[it]]
        notice = ""
        if new_added or new_removed:
            changed = switches()
            names = [name for name, is_ignored in changed.items() if not is_ignored]
            self._switches.update(names)
            if not any(changed.values()):
                notice = _text(_NOTICE, new_added, new_removed, names)
        names = sorted(self._switches) if added or removed else []
        return StructureRecord(added=added, removed=removed, switches=names), notice

    def expect(self, saved: StructureRecord) -> None:
        """Call this after a resume's final load."""
        self._switches.update(saved.switches)
        self._latest = self._counts()
        if any(self._lacking(saved)):
            self._awaited = saved

    def check(self) -> str:
        """After a resume's first step, say what the script has not made again, or return ""."""
        saved, self._awaited = self._awaited, None
        if saved is None:
            return ""
        self._latest = self._counts()
        added, removed = self._lacking(saved)
        return _text(_REFUSAL, added, removed, saved.switches) if added or removed else ""

    def _lacking(self, saved: StructureRecord) -> tuple[list[str], list[str]]:
        now = self._latest
        added = [it for it, count in saved.added.items() if now[it] < count]
        return added, [it for it, count in saved.removed.items() if now[it] > count]

    def _counts(self) -> collections.Counter[str]:
        counts: collections.Counter[str] = collections.Counter()
        seen: set[torch.nn.Module] = set()
        for root, it in self._objects.items():
            if isinstance(it, torch.optim.Optimizer):
                counts.update(_hooks_in(it, root))
                continue
            for path, layer in it.named_modules(seen, root):
                # The next job may add or remove DDP or `torch.compile`.
                counts.update(_parts_of(layer, unwrapped_name(path) or root))
        return counts


def _parts_of(layer: torch.nn.Module, name: str) -> Iterator[str]:
    if not is_wrapper(layer):
        # A lazy layer changes its class in its first step.
        kind = getattr(type(layer), "cls_to_become", None) or type(layer)
        yield f"the {kind.__name__} `{name}`"
        if "forward" in vars(layer):
            yield f"another forward() of `{name}`"
    yield from _hooks_in(layer, name)
    for key, parameter in layer.named_parameters(recurse=False):
        yield from _hooks_in(parameter, f"{name}.{key}")


def _hooks_in(owner: object, name: str) -> Iterator[str]:
    for hook in hooks_of(owner):
        # A `functools.partial` has its function in `func`.
        function = getattr(hook, "func", hook)
        if not str(getattr(function, "__module__", "")).startswith(_MANAGED):
            yield f"the hook {getattr(function, '__name__', type(function).__name__)} of `{name}`"


def _text(template: str, added: list[str], removed: list[str], switches: list[str]) -> str:
    changes = [*(f"added {it}" for it in added), *(f"removed {it}" for it in removed)]
    names = json.dumps(sorted(switches), ensure_ascii=False)
    remedy = _WITH_SWITCHES.format(names=names) if switches else _WITHOUT_SWITCHES
    return template.format(changes=first_names(changes, NAMED_MAX), remedy=remedy)

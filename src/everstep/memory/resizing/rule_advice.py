"""Suggests the rules of `per_rank` that a resize lacks, and finds the typos in the given ones.

All names here are written as the script writes them, such as "meter.total".
"""

import difflib
import json
import re
from collections.abc import Collection, Iterable

from everstep.memory.resizing.per_rank import containers_of

# A suggestion has at most this many rules.
RULES_MAX = 20

# A sum over the ranks would spoil a value with such a key, which counts or sets something for all.
_OF_JOB = re.compile(
    r"step|epoch|iter|position|offset|index|sample|token|seed|best|^lr$|momentum|decay|beta|alpha"
    r"|size|window|patience|limit|topk",
    re.IGNORECASE,
)
_COUNT = re.compile(r"count|^n$|^n_|^num", re.IGNORECASE)
_RULES_BY_KEY = {
    "max": re.compile(r"(^|_)(max|maximum|largest|peak)($|_)"),
    "min": re.compile(r"(^|_)(min|minimum|smallest)($|_)"),
    "first": re.compile(r"(^|_)(last|latest)($|_)"),
}

_TYPO = "per_rank names {!r}, which matches nothing in {}. {}"


def suggested_rules(
    differing: Iterable[str], unruled: Collection[str], trained: Collection[str]
) -> str:
    """Return a value of `per_rank` for the differing values. `unruled` has all without a rule.

    A meter's count is equal on all ranks, but its mean is right only if that is summed too. So a
    rule names the whole container, unless that lies within one of the `trained` objects.
    """
    rules: dict[str, str] = {}
    for name in differing:
        container, _, key = name.rpartition(".")
        if container:
            members = [it for it in unruled if it.startswith(f"{container}.")]
            is_of_job = any(_OF_JOB.search(it.removeprefix(f"{container}.")) for it in members)
            if not is_of_job and not any(it in trained for it in containers_of(name)):
                rules[container] = "sum"
            else:
                counts = (it for it in members if _is_count(it.removeprefix(f"{container}.")))
                rules |= dict.fromkeys(counts, "sum")
        rule = next((it for it, pattern in _RULES_BY_KEY.items() if pattern.search(key)), "sum")
        if rule != "sum" or container not in rules:
            rules[name] = rule
        if len(rules) >= RULES_MAX:
            break
    return json.dumps(rules, ensure_ascii=False)


def _is_count(key: str) -> bool:
    return "." not in key and bool(_COUNT.search(key)) and not _OF_JOB.search(key)


def typo_in(
    rule: str, names: Collection[str], assigned: Collection[str], *, is_certain: bool
) -> str:
    """Say that a rule names no value within its container, or return "".

    `names` has the state's values and containers. The script may still add the keys in `assigned`.
    Unless the caller `is_certain` that it adds no other, only a similar name shows a typo.
    """
    container = next((it for it in containers_of(rule) if it in names), None)
    if rule in names or container is None:
        return ""
    if rule.removeprefix(f"{container}.").partition(".")[0] in assigned:
        return ""
    keys = sorted(
        it.removeprefix(f"{container}.") for it in names if container in containers_of(it)
    )
    closest = difflib.get_close_matches(
        rule.removeprefix(f"{container}."), keys, n=1, cutoff=0.0 if is_certain else 0.75
    )
    if closest:
        return _TYPO.format(rule, container, f"Did you mean {f'{container}.{closest[0]}'!r}?")
    return _TYPO.format(rule, container, f"Name {container!r} itself") if is_certain else ""

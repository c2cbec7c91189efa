"""Finds the LoRA adapters in a model's state, and gives them the keys of PEFT's files.

PEFT replaces a layer by one that has the original as `base_layer`, and each adapter's weights under
the adapter's name, as in `q_proj.lora_A.default.weight`. Its files omit that name. A `PeftModel`
puts `PEFT_PREFIX` before all keys. An *injected* adapter, as in diffusers, has no such wrapper.

The keys alone are examined, so this needs no PEFT and serves the checkpoints of every release.
"""

import collections
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

PEFT_PREFIX = "base_model.model."
_DEFAULT_NAME = "default"
_OF_ADAPTER = re.compile(
    r"(?P<layer>.+?)\.(?P<kind>lora_\w+|modules_to_save|trainable_tokens_delta)"
    r"\.(?!(?:weight|bias)$)(?P<name>[^.]+)(?P<rest>\..+)?"
)
_BASE_OF_LAYER = ".base_layer."
# If these layers have adapters, PEFT saves them too, since the script may have resized them.
_BASE_OF_EMBEDDING = re.compile(r"(^|\.)(embed_tokens|lm_head)\.base_layer\.")


class Adapters(NamedTuple):
    # The contents of each adapter's file, by its folder. That of the main one is "".
    files: dict[str, dict[str, Any]]
    # This names a weight that the training may have changed and that no file has, or is "".
    why_incomplete: str


class _Place(NamedTuple):
    """Where an adapter is: in which object, in which PeftModel of it, and under which name."""

    owner: str
    # This is the beginning of the keys of a PeftModel. It is empty for an injected adapter.
    prefix: str
    name: str


def adapters_in(
    states: Mapping[str, Any], trained_keys: Callable[[str], Collection[str]]
) -> Adapters:
    """Return the adapters of these objects.

    `trained_keys` takes an object's name, and returns those of its keys that are known as trained.
    """
    adapters: dict[_Place, dict[str, Any]] = {}
    why_incomplete = ""
    for owner, state in states.items():
        if not isinstance(state, dict):
            continue
        found = _adapter_keys(owner, state)
        trained = trained_keys(owner)
        for place, keys in found.items():
            keys |= _base_keys(state, place, keys, trained)
            adapters[place] = {
                PEFT_PREFIX + in_file.removeprefix(place.prefix): state[key]
                for key, in_file in keys.items()
            }
        why_incomplete = why_incomplete or _why_incomplete(owner, state, found, trained)
    files = {_folder_of(place, adapters): adapter for place, adapter in adapters.items()}
    return Adapters(files, why_incomplete)


def _why_incomplete(
    owner: str,
    state: Collection[object],
    found: Mapping[_Place, Collection[str]],
    trained: Collection[str],
) -> str:
    """Name a weight of the object that its adapters' files lack, although it may be trained."""
    written = {key for keys in found.values() for key in keys}
    if lacking := [key for key in trained if key in state and key not in written]:
        return f"{owner}.{min(lacking)} was trained, and no adapter's file can have it"
    if _is_complete(trained, written):
        return ""
    prefixes = tuple(place.prefix for place in found)
    if outside := [key for key in map(str, state) if not key.startswith(prefixes)]:
        return f"{owner}.{min(outside)} lies outside the PEFT model, and may have been trained"
    return ""


def _is_complete(trained: Collection[str], adapter_keys: Collection[str]) -> bool:
    """Return whether `trained` includes the adapter, which it does not in a pipeline."""
    return all(key in trained for key in adapter_keys if ".lora_" in key)


def _adapter_keys(owner: str, state: Collection[object]) -> dict[_Place, dict[str, str]]:
    """Return each LoRA adapter's keys, with the form that they have in its file."""
    keys = [key for key in state if isinstance(key, str)]
    layers = {key.partition(_BASE_OF_LAYER)[0] for key in keys if _BASE_OF_LAYER in key}
    found: dict[_Place, dict[str, str]] = collections.defaultdict(dict)
    kinds: dict[_Place, set[str]] = collections.defaultdict(set)
    for match in filter(None, map(_OF_ADAPTER.fullmatch, keys if layers else ())):
        layer, kind, name, rest = match.groups("")
        outer, prefix, _ = match.string.partition(PEFT_PREFIX)
        place = _Place(owner, outer + prefix if prefix else "", name)
        if kind == "modules_to_save":
            found[place][match.string] = layer + rest
        elif layer in layers:
            # The file has DoRA's magnitude without `.weight`.
            ending = "" if kind == "lora_magnitude_vector" else rest
            found[place][match.string] = f"{layer}.{kind}{ending}"
            kinds[place].add(kind)
    # Only AdaLoRA has `lora_E`. Its file depends on ranks that the state does not have.
    return {
        place: found[place]
        for place, own in kinds.items()
        if own & {"lora_A", "lora_embedding_A"} and "lora_E" not in own
    }


def _base_keys(
    state: Collection[str], place: _Place, own: Collection[str], trained: Collection[str]
) -> dict[str, str]:
    """Return the keys of the base model that belong in an adapter's file, and keep their form."""
    is_known = _is_complete(trained, own)

    def is_needed(key: str) -> bool:
        if _BASE_OF_EMBEDDING.search(key) and ".token_adapter." not in key:
            return True
        # The option `bias` of PEFT trains the base model's biases.
        return key in trained or (not is_known and key.endswith(".bias"))

    return {
        key: key
        for key in state
        if key.startswith(place.prefix) and not _OF_ADAPTER.fullmatch(key) and is_needed(key)
    }


def _folder_of(place: _Place, places: Collection[_Place]) -> str:
    """Name the folder by what distinguishes the adapter. As in PEFT, the default one needs none."""
    parts = []
    if any(it.owner != place.owner for it in places):
        parts.append(place.owner)
    if any(it.owner == place.owner and it.prefix != place.prefix for it in places):
        parts.append(place.prefix.removesuffix(PEFT_PREFIX))
    if place.name != _DEFAULT_NAME and any(it[:2] == place[:2] and it != place for it in places):
        parts.append(place.name)
    # The names come from the checkpoint, and must not lead out of the output's directory.
    return "/".join(filter(None, (it.replace("/", "_").strip(".") for it in parts)))

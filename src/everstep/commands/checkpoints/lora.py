"""Finds the LoRA adapters in a model's state, and gives them the keys of PEFT's files.

PEFT replaces a layer by one that has the original as `base_layer`, and each adapter's weights under
the adapter's name, as in `q_proj.lora_A.default.weight`. Its files omit that name. A `PeftModel`
puts `PEFT_PREFIX` before all keys. An *injected* adapter, as in diffusers, has no such wrapper.

The keys alone are examined, so this needs no PEFT and serves the checkpoints of every release.
"""

import collections
import logging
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

log = logging.getLogger("everstep")


class _Place(NamedTuple):
    """Where an adapter is: in which object, in which PeftModel of it, and under which name."""

    owner: str
    # This is the beginning of the keys of a PeftModel. It is empty for an injected adapter.
    prefix: str
    name: str


def adapters_in(
    states: Mapping[str, Any], trained_keys: Callable[[str], Collection[str]]
) -> dict[str, dict[str, Any]]:
    """Return the contents of each adapter's file, by its folder. That of the main one is "".

    `trained_keys` takes an object's name, and returns those of its keys that are known as trained.
    """
    adapters: dict[_Place, dict[str, Any]] = {}
    for owner, state in states.items():
        if not isinstance(state, dict) or not (found := _adapter_keys(owner, state)):
            continue
        trained = trained_keys(owner)
        for place, keys in found.items():
            keys |= _base_keys(state, place, keys, trained)
            adapters[place] = {
                PEFT_PREFIX + in_file.removeprefix(place.prefix): state[key]
                for key, in_file in keys.items()
            }
        prefixes = tuple(place.prefix for place in found)
        if outside := [key for key in trained if not key.startswith(prefixes)]:
            text = "%s.%s was trained outside the PEFT model, so only the whole model has it"
            log.warning(text, owner, min(outside))
    return {_folder_of(place, adapters): adapter for place, adapter in adapters.items()}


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
    # The trained keys are complete if they include the adapter, which they do not in a pipeline.
    is_known = all(key in trained for key in own if ".lora_" in key)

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

"""Implements `everstep export`: choose a checkpoint and its objects, read them, and write them."""

import importlib
import logging
import os
import posixpath
import re
import tempfile
import time
from argparse import Namespace
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, Protocol

from everstep.commands.checkpoints import formats, lora, shards
from everstep.commands.checkpoints.casting import cast
from everstep.commands.checkpoints.listing import existing_location
from everstep.commands.checkpoints.progress import Progress
from everstep.commands.checkpoints.scratch import Scratch
from everstep.commands.declaration import print_line
from everstep.core.status.explanation import size_text
from everstep.core.url_logins import without_login
from everstep.errors import ConfigError, StateMismatch
from everstep.logs import configure_logging
from everstep.memory.export import choose_checkpoint
from everstep.replica_groups.checkpoints import export as of_replica_groups
from everstep.replica_groups.checkpoints.files import METADATA, data_name
from everstep.state.manifest import DTYPES
from everstep.state.whole_state import CannotMerge, Export
from everstep.storage.directory import Directory
from everstep.storage.file_system import RETRY_S, Storage
from everstep.storage.later_loops import default_stage
from everstep.storage.locations import checked_location, is_url
from everstep.storage.selection import parse_step, required_step, split_path

_WRITERS: dict[str, Callable[[Storage, str, Mapping[str, object], Progress], None]] = {
    "safetensors": formats.write_safetensors,
    "torch": formats.write_torch,
    "dcp": formats.write_dcp,
}
_FORMAT_BY_ENDING = {
    ".safetensors": "safetensors",
    ".pt": "torch",
    ".pth": "torch",
    ".bin": "torch",
}
_NAME_IN_DIRECTORY = {"safetensors": "model.safetensors", "torch": "model.pt", "dcp": data_name(0)}
# The model has one of these names in most scripts, and under the trainers' adapters.
_MODEL_NAMES = ("model", "trainer.model")
# torchtitan has a module for each of a rank's pipeline stages. Together they are the model.
_MODEL_PART = re.compile(r"trainer\.model\.\d+")
_ADAPTER_NAME = "adapter_model.safetensors"
_IS_OF_PEFT = (
    "these are the keys of a PEFT model, which from_pretrained() would not match. Wrap the model as "
    "the training did, call its load_state_dict() with this export, and then its save_pretrained()"
)
_HOW_TO_LOAD_ADAPTER = (
    "to load the LoRA adapter, save the training's LoraConfig beside it with "
    "config.save_pretrained({0!r}), and call peft.PeftModel.from_pretrained(base_model, {0!r})"
)

log = logging.getLogger("everstep")


class _Output(NamedTuple):
    format: str
    directory: str
    name: str
    # The user has named the file, and not only its directory.
    is_named: bool = False


class Source(Protocol):
    """A complete checkpoint of either checkpointer."""

    @property
    def url(self) -> str: ...

    @property
    def step(self) -> int | None: ...

    @property
    def ranks(self) -> int: ...

    # Return the names of rank 0's objects, and for each whether it is known to be a module.
    def objects(self) -> dict[str, bool]: ...

    def trained_keys(self, name: str) -> set[str]: ...

    def export(self, names: Collection[str], export: Export) -> dict[str, Any]: ...


def export_objects(args: Namespace) -> None:
    configure_logging("text")
    began_at = time.monotonic()
    output = _output_of(args.output, args.format)
    _check_options(args, output)
    for module in args.modules:
        _import(module)
    source = _choose_source(existing_location(args.directory), args.stage, args.step)
    if args.rank is not None and args.rank >= source.ranks:
        raise ConfigError(f"--rank {args.rank} must be from 0 to {source.ranks - 1}")
    names = list(dict.fromkeys(args.objects or _model_among(source.objects())))
    # The name of an adapter's file in a directory is known only once the state is read.
    storage = _open_directory(output, is_written=output.is_named or not args.adapter_only)
    scratch = Scratch(
        str(args.scratch or (tempfile.gettempdir() if is_url(storage.url) else storage.url))
    )

    of_step = "" if source.step is None else f" of step {source.step:,}"
    print_line(f"reading {', '.join(names)}{of_step} from {without_login(source.url)}")
    with Progress("reading") as reading:
        states = _read(source, names, args.rank, scratch, reading)
    if args.dtype is not None:
        states = cast(states, DTYPES[args.dtype], scratch.allocate)
    state = _arranged(states, are_model_parts=not args.objects)
    # The parts of a model have been joined under the name of the first.
    models = states if args.objects else {names[0]: state}
    adapters, why_incomplete = lora.adapters_in(models, source.trained_keys)
    if not adapters and args.adapter_only:
        raise ConfigError(f"there is no LoRA adapter in {', '.join(names)}. Omit --adapter-only")
    if why_incomplete and args.adapter_only:
        raise ConfigError(f"{why_incomplete}. Omit --adapter-only, to write the whole model too")
    if why_incomplete and adapters:
        log.warning("%s, so only the whole model is written", why_incomplete)
        adapters = {}
    if not adapters and any(str(key).startswith(lora.PEFT_PREFIX) for key in state):
        log.warning(_IS_OF_PEFT)

    files: dict[_Output, Mapping[str, object]] = {} if args.adapter_only else {output: state}
    for folder, adapter in adapters.items():
        files[_output_of_adapter(output, folder, is_alone=args.adapter_only)] = adapter
    print_line(f"read {size_text(reading.done_bytes)}")
    written = _write(files, args.max_shard_size, sharded=None if args.adapter_only else output)
    print_line(f"wrote {size_text(written)} in {time.monotonic() - began_at:.1f} s")
    for each in files:
        if each.name == _ADAPTER_NAME:
            print_line(_HOW_TO_LOAD_ADAPTER.format(without_login(each.directory)))


def _check_options(args: Namespace, output: _Output) -> None:
    if args.scratch is not None and not args.scratch.is_dir():
        raise ConfigError(f"--scratch {args.scratch} is not a directory")
    if args.max_shard_size is not None and output.format != "safetensors":
        raise ConfigError("--max-shard-size divides only safetensors. Omit it, or name a directory")
    if args.adapter_only and output.format != "safetensors":
        raise ConfigError("--adapter-only writes only safetensors. Name a directory as OUTPUT")


def _write(
    files: Mapping[_Output, Mapping[str, object]], shard_bytes: int | None, sharded: _Output | None
) -> int:
    """Write each state to its output, and return their size. Only one is divided into shards."""
    storages = {output: _open_directory(output) for output in files}
    with Progress("writing", sum(map(formats.tensor_bytes, files.values()))) as progress:
        for output, state in files.items():
            storage = storages[output]
            print_line(f"writing {without_login(storage.url_of(output.name))}")
            if output == sharded and shard_bytes is not None:
                shards.write(storage, output.name, state, progress, shard_bytes)
            else:
                _WRITERS[output.format](storage, output.name, state, progress)
    return progress.done_bytes


def _output_of_adapter(output: _Output, folder: str, *, is_alone: bool) -> _Output:
    """Return where an adapter goes. PEFT expects one name, so each needs a directory."""
    directory = output.directory
    if output.is_named and is_alone and not folder:
        return output
    if output.is_named:
        directory = posixpath.join(directory, f"{os.path.splitext(output.name)[0]}-adapter")
    return _Output("safetensors", f"{directory}/{folder}".removesuffix("/"), _ADAPTER_NAME)


def _output_of(given: str, given_format: str | None) -> _Output:
    """Return what to write where. A name without a file's ending stands for a directory."""
    location = checked_location(given)
    parent, _, name = location.rpartition("/")
    ending = os.path.splitext(name)[1]
    is_bucket = parent.endswith("/")
    # The dot in a name such as llama-3.1 begins no ending.
    if is_bucket or given.endswith("/") or os.path.isdir(location) or not ending[1:].isalpha():
        ending = ""
    chosen = given_format or (_FORMAT_BY_ENDING.get(ending) if ending else "safetensors")
    if chosen is None:
        raise ConfigError(
            f"the ending {ending} does not show a format. End a directory with /, name a file such as "
            "model.safetensors or model.pt, or pass --format"
        )
    if ending and chosen != "dcp":
        return _Output(chosen, parent or "/", name, is_named=True)
    return _Output(chosen, location, _NAME_IN_DIRECTORY[chosen])


def _import(module: str) -> None:
    try:
        importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(f"--import {module} has failed: {error}") from error


def _open_directory(output: _Output, *, is_written: bool = True) -> Storage:
    """Make the output's directory if necessary. Raise ConfigError if its file exists."""
    storage = Storage(output.directory, RETRY_S).open()
    storage.make_root()
    taken = [it for it in storage.names() if it == METADATA or shards.is_file_of(it, output.name)]
    if taken and is_written:
        url = without_login(storage.url_of(min(taken)))
        raise ConfigError(f"{url} exists already. Choose another OUTPUT")
    return storage


def _choose_source(location: str, stage: str, step: str | None) -> Source:
    if step is not None:
        parent, name = split_path(step, location)
        if parent != location:
            return _choose_source(existing_location(posixpath.join(parent, name)), "", None)
    listing = Directory(location).listing()
    name = default_stage(location, stage)
    if listing.stages and name not in listing.stages and (name or not listing.checkpoints):
        stages = ", ".join(listing.stages)
        raise ConfigError(f"choose a stage of the training. --stage takes: {stages}")
    if not name and not listing.checkpoints:
        number = None if step is None else required_step(step, location)
        if found := of_replica_groups.choose_checkpoint(location, number):
            return found
    elif not stage and step is not None and parse_step(step) is None and step in listing.names:
        return choose_checkpoint(posixpath.join(location, step), "")
    return choose_checkpoint(location, stage, step)


def _model_among(objects: Mapping[str, bool]) -> list[str]:
    """Return the name of the model, or those of its parts."""
    modules = [name for name, is_module in objects.items() if is_module]
    if named := [name for name in _MODEL_NAMES if name in objects]:
        return named[-1:]
    if parts := list(filter(_MODEL_PART.fullmatch, modules)):
        return parts
    if len(modules) != 1:
        raise ConfigError(
            f"which object is the model? Choose with --objects among: {', '.join(objects)}"
        )
    return modules


def _read(
    source: Source, names: list[str], rank: int | None, scratch: Scratch, progress: Progress
) -> dict[str, Any]:
    def on_rank(current: int, ranks: int) -> None:
        progress.activity = f"reading rank {current + 1:,} of {ranks:,}"

    export = Export(scratch.allocate, on_rank, progress.add, rank)
    try:
        return source.export(names, export)
    except CannotMerge as error:
        raise ConfigError(
            f"{error.problem}. Export each rank's own part with --rank, or other objects with "
            "--objects"
        ) from None
    except StateMismatch as error:
        raise ConfigError(f"{error}. To import a library, pass --import") from None


def _arranged(states: dict[str, Any], *, are_model_parts: bool) -> Mapping[str, object]:
    """Return one object's state as it is, and several under their names."""
    first, *others = states.values()
    if not isinstance(first, dict) or (others and not are_model_parts):
        return states
    for part in others:
        if repeated := first.keys() & part.keys():
            raise ConfigError(
                f"several parts of the model have the key {min(repeated)}. Keep them apart with "
                f"--objects {','.join(states)}"
            )
        first.update(part)
    return first

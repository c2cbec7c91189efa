"""Lists the public API, and renders it from the docstrings for reference/api.md.

Every later release must keep what is listed here. tests/commands/manual/test_api_page.py finds omissions.
"""

import ast
import enum
import inspect
import pkgutil
import textwrap
import typing
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import everstep
from everstep.memory.options import DEFAULTS, SavingOptions, ScriptOptions

SIGNATURE_WIDTH = 100

# The names of each topic, relative to `everstep`, with their public methods and properties.
API = {
    "Replica groups": {
        "Manager": (
            "steps rank world_size is_main current_step register "
            "register_state_dict_fn section evaluate save allreduce process_group metrics report_error "
            "errored num_participants participating_rank is_participating batches_committed "
            "start_step should_commit state_dict load_state_dict start leave_with_script drain "
            "shutdown"
        ),
        "DistributedDataParallel": (
            "no_sync require_backward_grad_sync broadcast_buffers forward_sync_buffers device "
            "process_group register_comm_hook"
        ),
        "Optimizer": "step optimizer",
        "StepResult": "",
        "replica_groups.manager.AllReduce": "wait",
        "DiLoCo": "step",
        "LocalSGD": "",
    },
    "Data": {
        "DistributedSampler": (
            "epochs batches steps epoch set_epoch is_at_end skipped is_exact seeded"
        ),
        "ShardedLoader": "steps skipped",
    },
    "Checkpoints": {
        "Checkpointer": "failure",
        "MemoryCheckpointer": "restore missing_objects skipped discard read epochs steps enumerate iter step metrics",
        "RngState": "",
    },
    "Trainer adapters": {
        "integrations.huggingface.checkpoint_in_memory": "",
        "integrations.lightning.MemoryCheckpointCallback": "",
        "integrations.torchtitan.checkpoint_in_memory": "",
        "integrations.huggingface.prepare": "",
        "integrations.accelerate.prepare": "",
        "integrations.lightning.EverstepStrategy": "",
        "integrations.lightning.FaultToleranceCallback": "",
        "integrations.torchtitan.over_groups": "",
    },
    "Rank monitors": {
        "heartbeat": "",
        "section": "",
        "monitor.RankMonitorClient": (
            "init_workload_monitoring shutdown_workload_monitoring send_heartbeat start_section "
            "end_section end_all_sections calculate_and_set_hb_timeouts hb_timeouts "
            "calculate_and_set_section_timeouts section_timeouts state_dict load_state_dict "
            "send_workload_control_request"
        ),
        "monitor.WorkloadControlRequest": "",
        "monitor.WorkloadAction": "",
    },
    "In-process restart": {
        "restartable": "",
        "Attempt": "",
        "integrations.inprocess.Wrapper": "",
        "integrations.inprocess.CallWrapper": "ping atomic",
        "integrations.inprocess.Compose": "",
        "integrations.inprocess.State": "",
        "integrations.inprocess.Mode": "",
    },
    "Events and logs": {
        "subscribe_events": "",
        "subscribe_failures": "",
        "Subscription": "next cursor close",
        "JobEvent": "",
        "EventKind": "",
        "configure_logging": "",
    },
    "Lighthouse and agents": {
        "Lighthouse": "in_thread",
        "LighthouseSettings": "",
        "link.node.NodeClient": (
            "start next_round store worker_started worker_ended leave_round leave close shutdown"
        ),
        "exit_codes.ExitCode": "should_restart",
    },
    "torchft's API": {
        "compat.torchft.Manager": (
            "start_quorum wait_quorum allreduce should_commit set_state_dict_fns shutdown"
        ),
        "compat.torchft.WorldSizeMode": "",
        "compat.torchft.DistributedSampler": "",
        "compat.torchft.ManagedProcessGroup": "",
        "compat.torchft.DiLoCo": "",
        "compat.torchft.LocalSGD": "",
    },
    "Custom transports": {
        "recovery.RecoveryTransport": "name open offer withdraw fetch close",
        "recovery.Fetching": "run abort report",
        "recovery.Snapshot": "manifest_bytes chunk digest",
        "recovery.Arrival": "begin chunk landed filled may_have own_digest verified state",
        "recovery.Place": "",
        "recovery.Transfer": "",
        "recovery.Peer": "",
        "recovery.Meeting": "",
    },
    "Fault injection": {"campaign.note_batch": ""},
}
# These are public in addition to the exceptions in `everstep.__all__`.
OTHER_EXCEPTIONS = (
    "errors.NodeExcluded",
    "errors.RecoveryFailed",
    "errors.RendezvousEnded",
    "errors.RendezvousTimedOut",
    "errors.StateMismatch",
    "errors.StepInterrupted",
    "monitor.RankMonitorClientError",
)
# Everstep creates these objects itself, so the page omits their constructors.
NOT_CONSTRUCTED = (
    "StepResult",
    "replica_groups.manager.AllReduce",
    "Attempt",
    "Subscription",
    "JobEvent",
    "integrations.inprocess.CallWrapper",
    "integrations.inprocess.State",
    *API["Custom transports"],
)
# Importing these needs a trainer, so they are read from their source files.
SOURCE_FILES = {
    "integrations.huggingface.checkpoint_in_memory": "integrations/huggingface/memory.py",
    "integrations.lightning.MemoryCheckpointCallback": "integrations/lightning/memory.py",
    "integrations.torchtitan.checkpoint_in_memory": "integrations/torchtitan/memory.py",
    "integrations.huggingface.prepare": "integrations/huggingface/replica_group.py",
    "integrations.accelerate.prepare": "integrations/accelerate.py",
    "integrations.lightning.EverstepStrategy": "integrations/lightning/strategy.py",
    "integrations.lightning.FaultToleranceCallback": "integrations/lightning/callback.py",
    "integrations.torchtitan.over_groups": "integrations/torchtitan/__init__.py",
}
# The page omits the rest of a docstring from this line on.
INTERNAL_PART = "\n\nInternal details:\n"


def lines() -> Iterator[str]:
    """Yield the page: an index, a section for each name, and a table of the exceptions."""
    yield from ("| topic | names |", "|---|---|")
    for topic, names in API.items():
        links = [f"[{it}](#{it.lower().replace('.', '')})" for it in map(heading, names)]
        yield f"| {topic} | {', '.join(links)} |"
    yield from ("| Errors | [Exceptions](#exceptions) |", "")
    for names in API.values():
        for name, members in names.items():
            yield from _from_source(name) if name in SOURCE_FILES else _from_import(name)
            for member in members.split():
                yield from _member(name, member)
    yield from ("## Exceptions", "", "| exception | meaning |", "|---|---|")
    for name in (*everstep.__all__, *OTHER_EXCEPTIONS):
        error = resolve(name)
        if inspect.isclass(error) and issubclass(error, BaseException):
            meaning = " ".join(_docstring(inspect.getdoc(error), name).split())
            yield f"| `{_qualified(name).removeprefix('es.')}` | {meaning} |"


def resolve(name: str) -> Any:
    module, _, attribute = f"everstep.{name}".rpartition(".")
    return pkgutil.resolve_name(f"{module}:{attribute}")


def heading(name: str) -> str:
    # "manager.AllReduce" would have the same anchor as the method "Manager.allreduce".
    return ".".join(name.removeprefix("replica_groups.manager.").split(".")[-2:])


def _qualified(name: str) -> str:
    return f"everstep.{name}" if "." in name else f"es.{name}"


def _from_import(name: str) -> Iterator[str]:
    public = resolve(name)
    is_called = name not in NOT_CONSTRUCTED and not isinstance(public, enum.EnumMeta)
    usage = _qualified(name) + (_parameters(public) if is_called else "")
    yield from _section(f"## {heading(name)}", usage, inspect.getdoc(public))
    if name == "EventKind":
        yield from _listed("values", [kind.value for kind in public])
    elif name == "JobEvent":
        yield from _listed("fields", public.__struct_fields__)


def _from_source(name: str) -> Iterator[str]:
    file = Path(everstep.__file__).parent / SOURCE_FILES[name]
    definition = _child(ast.parse(file.read_text(encoding="utf-8")), name.rpartition(".")[2])
    is_class = isinstance(definition, ast.ClassDef)
    arguments = (_child(definition, "__init__") if is_class else definition).args
    kinds = {f"Unpack[{it.__name__}]": it for it in (SavingOptions, ScriptOptions)}
    if arguments.kwarg and (kind := kinds.get(ast.unparse(arguments.kwarg.annotation))):
        arguments.kwarg = None
        for keyword in _keywords_of(kind):
            arguments.kwonlyargs.append(ast.arg(keyword.name))
            arguments.kw_defaults.append(ast.parse(repr(keyword.default), mode="eval").body)
    for node in ast.walk(arguments):
        if isinstance(node, ast.arg):
            node.annotation = None
    usage = f"{_qualified(name)}({ast.unparse(arguments).removeprefix('self, ')})"
    yield from _section(f"## {heading(name)}", usage, ast.get_docstring(definition))


def _child(parent: Any, name: str) -> Any:
    (child,) = [node for node in parent.body if getattr(node, "name", "") == name]
    return child


def _member(owner: str, name: str) -> Iterator[str]:
    member = getattr(resolve(owner), name)
    usage = name + _parameters(member) if callable(member) else ""
    yield from _section(f"### {heading(owner)}.{name}", usage, inspect.getdoc(member))


def _section(title: str, usage: str, docstring: str | None) -> Iterator[str]:
    yield from (title, "")
    if usage:
        yield "```text"
        yield from textwrap.wrap(usage, SIGNATURE_WIDTH, subsequent_indent="    ")
        yield from ("```", "")
    yield from (_docstring(docstring, title.lstrip("# ")), "")


def _listed(what: str, names: list[str]) -> Iterator[str]:
    text = f"The {what} are {', '.join(f'`{name}`' for name in names)}."
    yield from (*textwrap.wrap(text, SIGNATURE_WIDTH, break_on_hyphens=False), "")


def _docstring(text: str | None, name: str) -> str:
    if not text:
        raise SystemExit(f"{name} is public, so it needs a docstring")
    return text.partition(INTERNAL_PART)[0]


def _unpacked(parameter: inspect.Parameter) -> list[inspect.Parameter]:
    """Return the parameter, or the keywords of a checkpointer that its `**options` stands for."""
    if typing.get_origin(parameter.annotation) is not typing.Unpack:
        return [parameter]
    return _keywords_of(*typing.get_args(parameter.annotation))


def _keywords_of(kind: type[SavingOptions]) -> list[inspect.Parameter]:
    return [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
        for name, default in DEFAULTS.items()
        if name in kind.__annotations__
    ]


def _parameters(function: Callable[..., object]) -> str:
    """Return the parameters with their defaults, but without annotations."""
    parameters = [
        each.replace(annotation=inspect.Parameter.empty, default=_shown(each.default))
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
        for each in _unpacked(parameter)
    ]
    return str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")


def _shown(default: object) -> object:
    """Replace a function by dots, because its `repr` has an address in it."""
    return ... if callable(default) and default is not inspect.Parameter.empty else default

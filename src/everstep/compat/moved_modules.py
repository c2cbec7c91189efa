"""Lets programs of earlier releases import modules under the names that they had then.

Those names are also in files that scripts have pickled, and agents of earlier releases start some
modules with `python -m`.
"""

import importlib
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any


def _modules(old_package: str, new_package: str, names: str) -> dict[str, str]:
    return {f"everstep.{old_package}.{it}": f"everstep.{new_package}.{it}" for it in names.split()}


# Each former name, and the name of that module today. A package's entry also covers those of its
# modules that have no entry.
MOVED = {
    "everstep.collectives.step_journal": "everstep.replica_groups.engine.reductions.reduction_log",
    "everstep.train.buckets": "everstep.replica_groups.engine.reductions.buckets",
    "everstep.train.comparison": "everstep.replica_groups.engine.divergence.comparison",
    "everstep.train.evaluation": "everstep.replica_groups.engine.evaluation.evaluation",
    "everstep.train.group_presence": "everstep.replica_groups.engine.member.group_runtime",
    "everstep.train.header": "everstep.replica_groups.engine.reductions.header",
    "everstep.train.inner_parallelism": "everstep.replica_groups.engine.ranks.inner_parallelism",
    "everstep.train.job_time": "everstep.replica_groups.engine.member.job_time",
    "everstep.train.module_buffers": "everstep.replica_groups.engine.reductions.module_buffers",
    "everstep.train.presence": "everstep.replica_groups.engine.member.runtime",
    "everstep.train.recovering": "everstep.replica_groups.engine.joining.recovering",
    "everstep.train.stepper": "everstep.replica_groups.engine.step.stepper",
    "everstep.train.transports": "everstep.replica_groups.recovery.transports",
    "everstep.train.turns": "everstep.replica_groups.compat.guessed_loop.optimizer_order",
    "everstep.train.watched": "everstep.replica_groups.engine.divergence.watched",
    "everstep.config": "everstep.settings.config",
    "everstep.rendezvous_conf": "everstep.settings.rendezvous_conf",
    "everstep.worker_environment": "everstep.settings.worker_environment",
    "everstep.doctor": "everstep.commands.doctor",
    "everstep.status": "everstep.commands.status",
    "everstep.error_file": "everstep.monitor.error_file",
    "everstep.fork_guard": "everstep.net.fork_guard",
    "everstep.peer_auth": "everstep.net.peer_auth",
    "everstep.local_lighthouses": "everstep.link.discovery.local_lighthouses",
    "everstep.subscribe": "everstep.link.subscribe",
    "everstep.node_health": "everstep.launcher.health.node_health",
    "everstep.torch_version": "everstep.settings.torch_version",
    "everstep.core.status.events": "everstep.core.events",
    "everstep.link.subscription": "everstep.link.api.subscription",
    # What a script of release 0.3 has pickled names these: a wrapped module, or a StepResult.
    "everstep.engine.reducer": "everstep.replica_groups.gradients.reducer",
    "everstep.engine.step_result": "everstep.replica_groups.engine.reductions.step_result",
    "everstep.engine.header": "everstep.replica_groups.engine.reductions.header",
    # These have the names of release 0.8.
    "everstep.train": "everstep.replica_groups",
    "everstep.train.checkpoints.storage": "everstep.storage.file_system",
    "everstep.engine": "everstep.replica_groups.engine",
    "everstep.engine.emergency_save": "everstep.replica_groups.engine.saving",
    "everstep.collectives": "everstep.replica_groups.collectives",
    "everstep.collectives.self_test": "everstep.commands.self_test",
    "everstep.collectives.torch_private": "everstep.torch_private",
    "everstep.compat.releases": "everstep.settings.releases",
    "everstep.compat.wrapper_prefix": "everstep.torch_private.wrapper_prefix",
    "everstep.core.node_messages": "everstep.compat.node_messages",
    "everstep.damaged_files": "everstep.storage.damaged_files",
    "everstep.demo": "everstep.commands.demo",
    "everstep.fault_injection": "everstep.commands.fault_injection",
    "everstep.inspection": "everstep.state.inspection",
    "everstep.manual": "everstep.commands.manual",
    "everstep.integrations.lightning_callback": "everstep.integrations.lightning.callback",
    "everstep.integrations.memory.huggingface": "everstep.integrations.huggingface.memory",
    "everstep.integrations.memory.lightning": "everstep.integrations.lightning.memory",
    "everstep.integrations.memory.torchtitan": "everstep.integrations.torchtitan.memory",
    **_modules("collectives", "net", "gloo_epoll sockets"),
    **_modules("compat", "replica_groups.compat", "former_methods guessed_loop guesses"),
    **_modules(
        "engine",
        "replica_groups.engine.loop",
        "after_loop batch_loop final_state mid_epoch missing_boundaries own_sigterm_handler "
        "range_loop script_loop step_warnings",
    ),
    **_modules(
        "engine",
        "replica_groups.engine.checks",
        "advice default_group plain_steps unregistered_state",
    ),
    **_modules(
        "engine",
        "replica_groups.engine.converted",
        "absence files_of_ranks gather_warning rank_state world",
    ),
    **_modules("engine", "replica_groups.engine.saving", "last_checkpoint save_points saves"),
    **_modules(
        "integrations",
        "integrations.replica_groups",
        "datasets_map datasets_shuffle datasets_stream planned_batches trainer trainer_saves",
    ),
    **_modules(
        "recovery",
        "replica_groups.recovery",
        "donor_pool http_fetch http_requests http_transport pieces relay slices transport "
        "transports",
    ),
    **_modules(
        "recovery",
        "state",
        "arrival batch_checksum checksums chunk_plan fit generators layout loader_batches manifest "
        "module_state origins packing seeker sharded snapshot staging state_rule",
    ),
}


def current_name(name: str) -> str | None:
    """Return today's name for the former name of a module, or None if it is no former name."""
    prefix = name
    while prefix and prefix not in MOVED:
        prefix = prefix.rpartition(".")[0]
    return MOVED[prefix] + name.removeprefix(prefix) if prefix else None


class MovedModules:
    """A finder and loader for `sys.meta_path`, in which it must come before the path finder.

    The former name of a module imports the same module object. The former name of a package imports
    an empty package that forwards to the real one. So all its submodules are found here too, and
    none is loaded twice.
    """

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        real = _current_spec(name)
        if real is None:
            return None
        is_package = real.submodule_search_locations is not None
        return ModuleSpec(name, self, origin=real.origin, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None if spec.submodule_search_locations is None else _FormerPackage(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        if not isinstance(module, _FormerPackage):
            # After this call, `import` takes its result from `sys.modules`.
            sys.modules[module.__name__] = _current_module(module.__name__)

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m` runs for a former name."""
        real: Any = _current_spec(name)
        code: CodeType = real.loader.get_code(real.name)
        return code


class _FormerPackage(ModuleType):
    def __getattr__(self, name: str) -> object:
        # Tools ask each imported module for names such as `__file__`. That must import nothing.
        if name.startswith("__"):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        if _current_spec(f"{self.__name__}.{name}") is not None:
            return importlib.import_module(f"{self.__name__}.{name}")
        return getattr(_current_module(self.__name__), name)


def _current_spec(former: str) -> ModuleSpec | None:
    name = current_name(former)
    return None if name is None else importlib.util.find_spec(name)


def _current_module(former: str) -> ModuleType:
    return importlib.import_module(current_name(former) or former)

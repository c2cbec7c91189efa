"""Lets programs of earlier releases import modules under the names that they had then."""

import importlib
import importlib.machinery
import sys
from types import ModuleType

_FROM_TRAIN_TO_ENGINE = (
    "buckets",
    "comparison",
    "evaluation",
    "group_presence",
    "header",
    "inner_parallelism",
    "job_time",
    "module_buffers",
    "presence",
    "recovering",
    "stepper",
    "transports",
    "turns",
    "watched",
)
_FROM_ROOT_TO_PACKAGE = {
    "config": "settings",
    "rendezvous_conf": "settings",
    "worker_environment": "settings",
    "doctor": "commands",
    "status": "commands",
    "error_file": "monitor",
    "fork_guard": "net",
    "peer_auth": "net",
    "local_lighthouses": "link",
    "subscribe": "link",
    "node_health": "launcher",
    "torch_version": "settings",
}
# Each former name, and the name of that module today.
MOVED = {
    "everstep.collectives.step_journal": "everstep.engine.journal",
    **{f"everstep.train.{name}": f"everstep.engine.{name}" for name in _FROM_TRAIN_TO_ENGINE},
    **{
        f"everstep.{name}": f"everstep.{package}.{name}"
        for name, package in _FROM_ROOT_TO_PACKAGE.items()
    },
}


class MovedModules:
    """A finder and loader for `sys.meta_path`. An old name imports the same module object."""

    def find_spec(self, name: str, *_: object) -> importlib.machinery.ModuleSpec | None:
        if name not in MOVED:
            return None
        return importlib.machinery.ModuleSpec(name, self)  # type: ignore[arg-type]

    def create_module(self, _spec: importlib.machinery.ModuleSpec) -> None:
        """Have Python make an empty module, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        # After this call, `import` takes its result from `sys.modules`. So it gets the real module.
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

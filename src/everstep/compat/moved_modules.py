"""Lets programs of earlier releases import modules under the names that they had then."""

import importlib
import importlib.machinery
import sys
from types import ModuleType

# Each former name, and the name of that module today.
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

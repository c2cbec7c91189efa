"""Protects torchtitan, with any of its configurations.

`checkpoint_in_memory` is in memory.py. The rest of this file is for replica groups:

    --module everstep.integrations.torchtitan --config torchtitan_recipes.models.llama3.llama3_8b

torchtitan imports this module, and asks it for the configuration that `--config` names. The answer
is that configuration with a few more settings, and with a trainer that works as a replica group
(trainer.py).
"""

import dataclasses
import importlib
import pkgutil
import types
from collections.abc import Callable
from typing import Any, Literal

from everstep.errors import ConfigError
from everstep.integrations.torchtitan.memory import checkpoint_in_memory
from everstep.integrations.versions import check_version, lacks

__all__ = ["checkpoint_in_memory", "over_groups"]

_SUBMODULES = {module.name for module in pkgutil.iter_modules(__path__)}


def _find_adapter() -> str:
    """Name our module for the installed torchtitan. Raises ConfigError if none fits.

    This goes by the trainer's methods, since a checkout keeps its version number for months.
    """
    check_version("torchtitan")
    trainer = importlib.import_module("torchtitan.trainer").Trainer
    if hasattr(trainer, "engine_cls"):
        metrics = importlib.import_module("torchtitan.observability.metrics")
        if hasattr(metrics.MetricsProcessor, "log_async"):
            return "everstep.integrations.torchtitan.release_0_5"
        return "everstep.integrations.torchtitan.release_0_4"
    if hasattr(trainer, "forward_backward_step"):
        return "everstep.integrations.torchtitan.release_0_3"
    raise lacks("torchtitan", "trainer like that of 0.3 to 0.5")


_ADAPTER = _find_adapter()


def _adapter() -> Any:
    """Import the code for replica groups, which in-memory checkpoints do not need."""
    return importlib.import_module(_ADAPTER)


def __getattr__(name: str) -> Callable[[], Any]:
    """Return the function that torchtitan calls for `--config MODULE.FUNCTION`.

    For `--config recipes.llama`, torchtitan looks up "recipes.llama" in this module. The function
    loads what `--module recipes --config llama` would, and adapts it to replica groups.
    """
    # The import system asks for a submodule's name before it imports that submodule.
    if name.startswith("_") or name in _SUBMODULES:
        raise AttributeError(name)
    module, _, function = name.rpartition(".")
    if not module:
        raise ConfigError(
            f"--config {name} lacks the module: put your former --module in front of it, as in "
            f"--config {_adapter().EXAMPLE_MODULE}.{name}"
        )
    return lambda: over_groups(_adapter().load_config(module, function))


def over_groups(config: Any) -> Any:
    """Return a copy of this `Trainer.Config` that trains as a replica group.

    The copy has additional settings: `min_replicas`, and for DiLoCo and LocalSGD
    `semi_sync_method`, `sync_steps`, `num_fragments`, `module_fqns_per_model_fragment`,
    `fragment_sync_delay`, `fragment_update_alpha` and `should_quantize`. torchtitan 0.3 also takes
    them as options, and its `--help` describes them.

    To apply this to an existing configuration, start torchtitan with `--module
    everstep.integrations.torchtitan --config MODULE.FUNCTION`.
    """

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(type(config)):  # type: ignore[misc]  # known when it is called
        min_replicas: int = 1
        """The minimum number of replica groups for a step. With fewer, the groups wait."""
        semi_sync_method: Literal["diloco", "local_sgd"] | None = None
        """Each group trains alone, and all average their weights now and then.

        The settings below apply only if this is set.
        """
        sync_steps: int = 5
        """The interval, in steps, at which the whole model is averaged."""
        num_fragments: int = 1
        """The model is divided into this many parts, which take turns in being averaged."""
        module_fqns_per_model_fragment: list[list[str]] = dataclasses.field(default_factory=list)
        """This names the modules of each part, and replaces `num_fragments`.

        An example with two parts is `tok_embeddings,layers.0 layers.1,norm,lm_head`.
        """
        fragment_sync_delay: int = 0
        """Training continues for this many steps while a part is being averaged."""
        fragment_update_alpha: float = 0.0
        """How much of its own weights a group keeps when it takes over the others'."""
        should_quantize: bool = False
        """An average sends 8 bits for each weight."""

    # A configuration's `_owner` is the trainer class that torchtitan builds from it. torchtitan
    # sets it whenever a class with a `Config` attribute is defined. So this call derives a trainer
    # from the old owner and makes it the owner of the new Config. Its result is not needed.
    types.new_class(
        "Trainer",
        (_adapter().Trainer, config._owner),
        exec_body=lambda namespace: namespace.update(Config=Config),
    )
    # A CUDA graph cannot capture an average over groups that come and go.
    _adapter().switch_off_cuda_graphs(config)
    return Config(
        **{field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    )

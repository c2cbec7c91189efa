"""Says what a standby may import in advance without changing how the script behaves.

Each worker records its plan while it imports (launcher/import_recorder.py). Its agent prepares
standbys by what the plans of its workers have in common. A spare has no workers, and gets the plan
of the other nodes through the lighthouse.
"""

import dataclasses
from collections.abc import Collection, Mapping, Sequence

# This takes as long to import as the rest of torch.
COMPILER = "torch._dynamo"
# Importing one of these starts no process, opens no device and reads no rank. That rules out
# Lightning, for example. A standby checks this again, since these libraries import other installed
# packages.
SAFE_LIBRARIES = frozenset(
    [
        *("accelerate", "datasets", "diffusers", "huggingface_hub", "numpy", "pandas", "peft"),
        *("pyarrow", "safetensors", "scipy", "sklearn", "sympy", "timm", "tokenizers", "torch"),
        *("torchaudio", "torchdata", "torchvision", "transformers"),
    ]
)
# The prefixes of the variables that differ between workers, or between two starts of one.
WORKER_PREFIXES = (
    *("RANK", "LOCAL_", "GROUP_", "ROLE_", "WORLD_SIZE", "MASTER_", "REPLICA_GROUP_ID"),
    *("TORCHELASTIC_", "EVERSTEP_"),
)
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
# The prefixes of the only variables that may differ between a standby and the worker it becomes.
# These variables identify a worker, or are first read when a device or a process group is set up.
# The standby may already have read any other variable, at its start or during an import.
LATE_READ_PREFIXES = (
    *WORKER_PREFIXES,
    *(VISIBLE_DEVICES, "NCCL_", "GLOO_", "TORCH_NCCL_", "TORCH_GLOO_", "TORCH_DIST_INIT_"),
    *("TORCH_SHARE_RDZV_", "TORCH_FR_", "TOKENIZERS_PARALLELISM", "WANDB_"),
)
# torch reads these while it is imported, and many scripts set one first. A standby does the same.
ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")


# This is not a msgspec struct, since a worker must import no library before its script.
@dataclasses.dataclass(frozen=True, kw_only=True)
class ImportPlan:
    """The modules that a script has imported, and the variables that it set before that."""

    # These are False if the script first sets a variable that the import may read.
    allows_torch: bool = True
    allows_compiler: bool = True
    # The names and values of the ALLOCATOR_VARIABLES that the script sets before it imports torch.
    allocator: tuple[tuple[str, str], ...] = ()
    # The script's modules of SAFE_LIBRARIES, in the order of their import.
    modules: tuple[str, ...] = ()
    # The script sets these variables before it imports `modules`, which must not read them.
    variables: tuple[str, ...] = ()
    # The top-level names of the user's own modules, which a standby must not import.
    own_modules: tuple[str, ...] = ()
    # The paths and checksums of the user's files. The plan holds only while they are unchanged.
    sources: tuple[tuple[str, int], ...] = ()
    # The script starts processes through `multiprocessing`'s fork server, as a DataLoader does.
    uses_fork_server: bool = False

    def imports_torch_like(self, other: ImportPlan) -> bool:
        return (
            self.allows_torch == other.allows_torch
            and self.allows_compiler == other.allows_compiler
            and self.allocator == other.allocator
        )

    def before(self, refused: Collection[str]) -> ImportPlan:
        """Return the plan up to its first refused module, on which later ones may depend."""
        for index, module in enumerate(self.modules):
            if module in refused:
                return dataclasses.replace(self, modules=self.modules[:index])
        return self

    @property
    def is_safe(self) -> bool:
        """Whether this release could have recorded the plan, which another node has sent."""
        sets_only_allocator = all(name in ALLOCATOR_VARIABLES for name, _ in self.allocator)
        return sets_only_allocator and all(map(is_safe_module, self.modules))


# A new interpreter begins with this plan.
EMPTY_PLAN = ImportPlan()


def is_safe_module(name: str) -> bool:
    # torch's private packages belong to its compiler, and read settings that a script may change.
    is_excepted = name.startswith("torch._") or "__main__" in name
    return name.partition(".")[0] in SAFE_LIBRARIES and not is_excepted


def differing_variables(one: Mapping[str, str], other: Mapping[str, str]) -> set[str]:
    return {name for name in {*one, *other} if one.get(name) != other.get(name)}


def common_plan(plans: Sequence[ImportPlan]) -> ImportPlan:
    """Return the plan that suits every one of these workers, since a standby may get any rank."""
    newest = plans[-1]
    shared = set(newest.modules).intersection(*(plan.modules for plan in plans))
    checksums = {path: checksum for plan in plans for path, checksum in plan.sources}
    return ImportPlan(
        allows_torch=all(it.allows_torch and it.allocator == newest.allocator for it in plans),
        allows_compiler=all(plan.allows_compiler for plan in plans),
        allocator=newest.allocator,
        modules=tuple(module for module in newest.modules if module in shared),
        variables=tuple(sorted({name for plan in plans for name in plan.variables})),
        own_modules=tuple(sorted({name for plan in plans for name in plan.own_modules})),
        sources=tuple(sorted(checksums.items())),
        uses_fork_server=any(plan.uses_fork_server for plan in plans),
    )

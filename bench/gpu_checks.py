"""The checks of `make gpu`, in the order of what is wanted most, should the machine go away."""

import dataclasses

from memory.recipes.table import RECIPES

# Each kind can run whatever the earlier ones can.
HARDWARE = ("cpu", "emulated", "real")
THROUGHPUT = "bench/replica_groups/throughput.py"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Check:
    """One command. The last line that it prints says what was found, as JSON if it can."""

    name: str
    claim: str
    limit_s: float
    command: tuple[str, ...]
    # `--only` takes this name for all checks that have it.
    suite: str = "groups"
    # A check runs alone if it measures a time, or if it may harm other processes.
    runs_alone: bool = True
    takes_device: bool = True
    # This is the least HARDWARE that the check needs.
    runs_on: str = "cpu"
    # Without this package, the check is skipped.
    package: str = ""
    # With --slow these arguments follow the command.
    smaller: tuple[str, ...] = ()
    variables: dict[str, str] = dataclasses.field(default_factory=dict)


def words(text: str) -> tuple[str, ...]:
    return tuple(text.split())


OF_MEMORY = (
    *(
        Check(
            name=name,
            claim=f"{recipe.what}: the weights after a fault are those under torchrun",
            limit_s=170,
            command=("bench/memory/recipes", name),
            suite="recipes",
            runs_alone=False,
            runs_on=recipe.runs_on,
            package=recipe.package,
        )
        for name, recipe in RECIPES.items()
    ),
    Check(
        name="copy",
        claim="the bandwidth of a save's copy and of a load's, beside plain copies",
        limit_s=60,
        command=("bench/memory/gpu_copy.py",),
        suite="memory",
        takes_device=False,
        runs_on="emulated",
        smaller=words("--mib 64"),
    ),
    Check(
        name="speed",
        claim="a save's pause and a restart's phases, beside torchrun with dcp.async_save",
        limit_s=300,
        command=("bench/memory/gpu_speed.py",),
        suite="memory",
        smaller=words("--width 64 --layers 1 --tokens 64 --saves 3 --every-steps 4"),
    ),
    Check(
        name="two_nodes",
        claim="DDP, and FSDP2 on two agents, resume with the right loss; a save's pause",
        limit_s=240,
        command=words("bench/memory/checkpoints.py --seconds 0 --json"),
        suite="memory",
        smaller=words("--mib 4"),
    ),
    Check(
        name="capture",
        claim="the sampler of `everstep stragglers` times steps, and breaks no capture of a CUDA graph",
        limit_s=60,
        command=("bench/launcher/sampler_capture.py",),
        suite="launcher",
        runs_alone=False,
        takes_device=False,
        runs_on="emulated",
        smaller=words("--captures 0"),
    ),
    Check(
        name="restart",
        claim="a function starts again in its process, many times, with flat memory",
        limit_s=90,
        command=words("bench/launcher/inprocess.py --ranks 2 --times 50 --json"),
        suite="launcher",
        runs_alone=False,
        smaller=words("--times 5"),
    ),
)

OF_GROUPS = (
    Check(
        name="averages",
        claim="no kill and no cut connection during a reduction gives any group a wrong result",
        limit_s=180,
        command=("bench/replica_groups/averages.py",),
        runs_alone=False,
        smaller=words("--kills 2 --cuts 20 --megabytes 4"),
    ),
    Check(
        name="step",
        claim="two groups train; a group killed in a reduction, and in the vote, rejoins, and nobody loses a step",
        limit_s=120,
        command=words(
            "bench/replica_groups/recovery.py --groups 2 --kills 1 --in reduction vote --json"
        ),
        runs_alone=False,
    ),
    Check(
        name="nccl",
        claim="a communicator is built, aborted in the middle of a reduction, and built again; memory stays flat",
        limit_s=90,
        command=words(
            "-m pytest -q -m gpu -p no:cacheprovider tests/replica_groups/collectives/test_nccl.py"
        ),
        runs_alone=False,
        takes_device=False,
        runs_on="emulated",
    ),
    Check(
        name="fsdp",
        claim="FSDP2 in each of two groups",
        limit_s=90,
        command=words(
            "-m everstep.cli run --replica-groups 2 --nproc-per-node 2 --max-restarts 0 "
            "bench/devices.py examples/fsdp.py 30"
        ),
        runs_alone=False,
        takes_device=False,
    ),
    *(
        Check(
            name=package,
            claim=f"{trainer} trains in each of two groups",
            limit_s=120,
            command=("bench/workers/trainer_worker.py", package),
            runs_alone=False,
            package=package,
            runs_on="emulated" if package == "torchtitan" else "cpu",
        )
        for package, trainer in {
            "transformers": "Hugging Face's Trainer",
            "lightning": "Lightning",
            "torchtitan": "torchtitan",
        }.items()
    ),
    Check(
        name="group_hang",
        claim="a kernel that never ends is found, and the other groups continue",
        limit_s=60,
        command=words("bench/replica_groups/failures.py --times 1 --only hang --json"),
    ),
    Check(
        name="throughput",
        claim="tokens a second of torch's DDP and of a native loop, and through a kill and the rejoin",
        limit_s=420,
        command=(THROUGHPUT,),
        smaller=words("--size small --seconds 5"),
    ),
    Check(
        name="buffers",
        claim="images a second of torch's DDP and of a native loop, with BatchNorm",
        limit_s=90,
        command=words(f"{THROUGHPUT} --model batchnorm --no-kill --seconds 10"),
        smaller=words("--size small --seconds 3"),
    ),
    Check(
        name="overhead",
        claim="a step's cost over torch's DDP",
        limit_s=60,
        command=words("bench/replica_groups/steady_state.py --sizes 6 120 --blocks 10 --json"),
        smaller=words("--sizes 0.1 --blocks 2"),
    ),
    Check(
        name="neighbours",
        claim="kill -9 of one group after another leaves the others on this machine alive and right",
        limit_s=240,
        command=words(f"{THROUGHPUT} --kills 6"),
        smaller=words("--size small --kills 2"),
        variables={"NCCL_NVLS_ENABLE": "0"},
    ),
    # This comes last, since a failure may leave the GPUs unusable. 2 is NCCL's own default.
    Check(
        name="nvls",
        claim="the same kills as in `neighbours`, with NVLink SHARP on where the machine has it",
        limit_s=240,
        command=words(f"{THROUGHPUT} --kills 6"),
        runs_on="emulated",
        smaller=words("--size small --kills 2"),
        variables={"NCCL_NVLS_ENABLE": "2"},
    ),
)

CHECKS = OF_MEMORY + OF_GROUPS

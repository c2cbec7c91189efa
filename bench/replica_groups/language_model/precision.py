"""Shows what fewer bits between the groups do to the language model's validation loss.

All runs begin with the same weights, and draw the same samples. One more run of each kind draws
them in another order, to show how much the loss moves by chance. The groups are threads.
"""

import argparse
import copy
import dataclasses
from concurrent.futures import ThreadPoolExecutor

import task
import torch
from torch import nn

import everstep as es


@dataclasses.dataclass(frozen=True)
class Variant:
    name: str
    reduce_dtype: torch.dtype | None = None
    should_quantize: bool = False
    seed: int = 0


EXACT = Variant("float32")
REORDERED = Variant("float32, samples in another order", seed=1)
# The other variants of a kind are compared with its first.
KINDS = {
    "ddp": [
        EXACT,
        Variant("bfloat16", torch.bfloat16),
        Variant("float16", torch.float16),
        REORDERED,
    ],
    "diloco": [EXACT, Variant("8 bits", should_quantize=True), REORDERED],
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--model", default="small", choices=list(task.SIZES))
    add("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    add("--groups", type=int, default=2)
    add("--steps", type=int, default=150)
    add("--sync-every", type=int, default=15, help="DiLoCo's steps between two averages")
    said = parser.parse_args()
    if min(said.groups, said.steps, said.sync_every) < 1 or said.steps % said.sync_every:
        parser.error("give positive numbers, and make --steps a multiple of --sync-every")
    return said


def validation_loss(said: argparse.Namespace, kind: str, variant: Variant) -> float:
    plain = task.Plain(["--model", said.model])
    nets = [plain.model, *(copy.deepcopy(plain.model) for _ in range(said.groups - 1))]
    generator = torch.Generator().manual_seed(variant.seed)
    order = torch.randperm(said.steps * said.groups * task.BATCH_SIZE, generator=generator)
    samples = order.view(said.steps, said.groups, -1) % len(plain.training)

    def train(group: int, net: nn.Module) -> None:
        adamw, scheduler = task.make_optimizer(net)
        with es.Manager(
            lighthouse=lighthouse.address,
            replica_group_id=group,
            replica_groups=said.groups,
            min_replicas=said.groups,
        ) as manager:
            if kind == "ddp":
                net = es.DistributedDataParallel(manager, net, reduce_dtype=variant.reduce_dtype)
                adamw = es.Optimizer(manager, adamw)
                step = adamw.step
            else:
                options = {
                    "sync_every": said.sync_every,
                    "should_quantize": variant.should_quantize,
                }
                step = es.DiLoCo(manager, net, adamw, **options).step
            for indices in samples[:, group]:
                adamw.zero_grad()
                task.loss_of(net, plain.training[indices]).backward()
                result = step()
                assert result is None or result.committed, result.why
                scheduler.step()

    settings = es.LighthouseSettings(port=0, heartbeat_timeout_s=60.0)
    with (
        es.Lighthouse.in_thread(settings) as lighthouse,
        ThreadPoolExecutor(said.groups) as threads,
    ):
        list(threads.map(train, range(said.groups), nets))
    return plain.validate()


def main() -> None:
    said = parse()
    torch.set_num_threads(1)
    print(
        f"The untrained model has a loss of {task.Plain(['--model', said.model]).validate():.4f}."
    )
    print("\n| kind | what travels | validation loss | against float32 |\n|---|---|---|---|")
    for kind in said.kinds:
        losses = []
        for variant in KINDS[kind]:
            loss = validation_loss(said, kind, variant)
            losses.append(loss)
            print(f"| {kind} | {variant.name} | {loss:.4f} | {loss - losses[0]:+.1e} |", flush=True)


if __name__ == "__main__":
    main()

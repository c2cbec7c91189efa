"""A loop whose ranks hold copies and some state of their own, and which counts what a rejoin fetches."""

import dataclasses
import logging
import os
import re
import signal

import torch
from torch import nn

from tests.support.kit.loop import make_step, wrap

# Each weight is large enough to share no chunk with what a rank has of its own.
WIDTH = 256
LAYERS = 3
# The weights, and AdamW's two moments.
STATE_BYTES = 3 * LAYERS * WIDTH * WIDTH * 4


@dataclasses.dataclass
class Seen:
    weights: list[torch.Tensor]
    fetched_states: float
    gpu_peak_bytes: int
    # For each load of the job's state: whether the weights had landed in the module's own memory.
    landed_in_place: list[bool]


def train(run, device="cpu", on_save=lambda: None):
    said = []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("everstep").addHandler(handler)
    logging.getLogger("everstep").setLevel(logging.DEBUG)
    # Only the last number tells the ranks apart, and a process that has rejoined does not know it.
    rank = int(os.environ["RANK"])
    own = torch.zeros(3000)
    own[-1] = -1 if run.has_rejoined else rank

    def save():
        on_save()
        return {"own": own}

    run.manager.register_state_dict_fn("own", lambda state: own.copy_(state["own"]), save)
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))).to(device)
    landed_in_place = []
    net.register_load_state_dict_pre_hook(
        lambda _, state, *__: landed_in_place.append(
            state["0.weight"].data_ptr() == net[0].weight.data_ptr()
        )
    )
    model, optimizer = wrap(run.manager, net, torch.optim.AdamW(net.parameters()))
    while run.manager.current_step() < run.end:
        run.note(make_step(model, optimizer, run.batch(2, WIDTH).to(device) + rank))
    assert own[-1] == rank
    # The line "caught up" includes the bytes of a learner's entry.
    lines = "\n".join(
        line
        for line in said
        if re.search(r"\] (recovered|fetched|caught up)", line) and "catching_up=yes" not in line
    )
    return Seen(
        weights=[weight.detach().cpu() for weight in net.parameters()],
        fetched_states=sum(map(int, re.findall(r"\bsent=(\d+)", lines))) / STATE_BYTES,
        gpu_peak_bytes=0 if device == "cpu" else torch.cuda.max_memory_allocated(),
        landed_in_place=landed_in_place,
    )


def loses_a_donor(run, mark, fatal_offer):
    """Rank 1 of one donor dies as it makes this offer, while rank 0 serves."""
    offers = 0

    def on_save():
        nonlocal offers
        is_short = bool(run.life.steps) and run.life.steps[-1][2] < 3
        offers += is_short and not run.has_rejoined and os.environ["RANK"] == "1"
        if offers == fatal_offer:
            try:
                mark.touch(exist_ok=False)
            except FileExistsError:
                return
            os.kill(os.getpid(), signal.SIGKILL)

    return train(run, on_save=on_save)


def has_a_deaf_donor(run, deaf_group):
    """Rank 1 of this group trains on, but refuses the connections of joiners."""

    def on_save():
        if run.life.steps and run.group == deaf_group and os.environ["RANK"] == "1":
            run.manager._engine.participant.session.runtime.transport.close()

    return train(run, on_save=on_save)
